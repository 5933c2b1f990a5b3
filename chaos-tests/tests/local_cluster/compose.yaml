name: shop
x-postgres: &postgres
  image: imported.example/postgres:1
  env_file: db.env
  secrets: [password]
  stop_grace_period: 2s
services:
  web:
    image: imported.example/nginx:1.21
    ports: ["${PORT:?}:80"]
    volumes: [./nginx:/etc/nginx/sites-enabled:ro]
    depends_on:
      app: {condition: service_healthy, restart: true}
  app:
    <<: *postgres
    build: .
    command: httpd -f -p 8000 -h /srv
    configs: [{source: visit, target: /srv/cgi-bin/visit, mode: 0555}]
    healthcheck: {test: "nc 127.0.0.1 8000 </dev/null", start_interval: 1s}
    deploy: {replicas: 2}
    depends_on:
      migrate: {condition: service_completed_successfully}
  migrate:
    <<: *postgres
    command: sh -c 'PGPASSWORD=$$(cat /run/secrets/password) psql -c "create table if not exists visits (id serial)"'
    depends_on:
      shop_db: {condition: service_healthy}
  shop_db:
    <<: *postgres
    command: sh -ec 'test -d $$PGDATA || initdb --no-sync --pwfile /run/secrets/password; exec postgres -h "*" -k /tmp -c hba_file=/hba'
    environment: {PGDATA: /data/pg}
    configs: [hba]
    volumes: [data:/data]
    healthcheck: {test: [CMD, pg_isready], start_interval: 1s}
    stop_grace_period: 1m
volumes:
  data:
secrets:
  password: {environment: PASSWORD}
configs:
  hba: {content: host all all all scram-sha-256}
  visit:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\r\n\r\n'
      PGPASSWORD=$$(cat /run/secrets/password) psql -qtAc "insert into visits default values returning 'visit ' || id"
