# A mesh with mutual TLS in which `web` may call `shop`. It needs the image `outrigger` (docs/operations/containers.md).
#
#   docker compose up --detach
#   curl http://127.0.0.1:8080/
#   docker compose exec mesh outrigger members
#
# Each application runs in one container with its sidecar, so that a restart cannot separate them.
name: outrigger-example

x-confined: &confined
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-member: &member
  <<: *confined
  restart: unless-stopped
  # Docker's 10 s would cut off requests in progress.
  stop_grace_period: 75s

services:
  # The CA and the store. Its keys are in no container of an application.
  mesh:
    <<: *member
    image: outrigger
    pull_policy: never
    hostname: mesh
    environment:
      OUTRIGGER_INIT: "true"
      OUTRIGGER_SERVICE: mesh
      OUTRIGGER_ADDRESS: mesh
    volumes: [mesh:/var/lib/outrigger]

  # Does what an operator would, and ends. Each service gets its token in its own volume.
  setup:
    <<: *confined
    build: .
    healthcheck: { disable: true }
    network_mode: service:mesh
    depends_on: { mesh: { condition: service_healthy } }
    volumes: [mesh:/var/lib/outrigger, shop:/members/shop, web:/members/web]
    entrypoint: [sh, -ec]
    command:
      - |
        outrigger invite shop --out /members/shop/invitation
        outrigger invite web --out /members/web/invitation
        outrigger intentions allow web --to shop

  shop:
    <<: *member
    build: .
    command: [python3, /app.py, shop]
    hostname: shop
    depends_on: { setup: { condition: service_completed_successfully } }
    environment:
      OUTRIGGER_JOIN: mesh
      OUTRIGGER_JOIN_TOKEN_FILE: /var/lib/outrigger/invitation
      OUTRIGGER_APP: 127.0.0.1:8080
    volumes: [shop:/var/lib/outrigger]

  web:
    <<: *member
    build: .
    command: [python3, /app.py, web]
    hostname: web
    depends_on: { shop: { condition: service_healthy } }
    environment:
      OUTRIGGER_JOIN: mesh
      OUTRIGGER_JOIN_TOKEN_FILE: /var/lib/outrigger/invitation
      http_proxy: http://127.0.0.1:15001
    volumes: [web:/var/lib/outrigger]
    ports: ["127.0.0.1:8080:8080"]

volumes:
  mesh:
  shop:
  web:
