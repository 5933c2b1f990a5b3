# For `kontiki chaos run -f`. Needs database.yaml. It fails if PostgreSQL loses a row that it has acknowledged.
probes:
  - from: app=psql
    rate: 10
    timeout: 2s
    write:
      exec: [psql, -c, "insert into orders values ({id})"]
    verify:
      exec: [psql, -Atc, "select id from orders where id in ({ids})"]
faults:
  - {kind: disk-hang, target: {pod: app=db}, duration: 10s}
  # Long enough for the table to need another page.
  - {kind: disk-full, target: {pod: app=db}, duration: 30s}
  - {kind: disk-read-only, target: {pod: app=db}, duration: 10s}
  - {kind: power-cut, target: {pod: app=db}, duration: 5s}
