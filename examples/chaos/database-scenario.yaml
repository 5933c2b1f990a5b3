# For `kontiki chaos run -f`. Needs database.yaml. It fails if PostgreSQL loses a row that it has acknowledged.
probes:
  - from: app=psql
    rate: 5
    timeout: 2s
    write:
      exec: [psql, -c, "insert into orders values ({id})"]
    verify:
      exec: [psql, -Atc, "select id from orders where id in ({ids})"]
faults:
  - {kind: disk-hang, target: {pod: app=db}, duration: 10s}
  - {kind: disk-full, target: {pod: app=db}, duration: 10s}
  - {kind: disk-read-only, target: {pod: app=db}, duration: 10s}
  - {kind: power-cut, target: {pod: app=db}, duration: 5s}
