# A mesh with mutual TLS in which `web` may call `shop`. It needs the image `outrigger` (docs/guides/operate/containers.md).
#
#   docker compose up --detach
#   curl http://127.0.0.1:8080/
#   docker compose exec mesh outrigger members
#
# Each application runs in one container with its sidecar, so that a restart cannot separate them.
name: outrigger-example

x-member: &member
  build: .
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  # Docker's 10 s would cut off requests in progress.
  stop_grace_period: 75s

services:
  # The CA and the store. Their keys are in no container of an application.
  mesh:
    <<: *member
    # Does what an operator would. Each service gets its token in its own volume.
    command:
      - sh
      - -ec
      - |
        outrigger intentions allow web --to shop
        outrigger invite shop --out /members/shop/invitation
        outrigger invite web --out /members/web/invitation
        exec sleep infinity
    healthcheck:
      test: test -e /members/web/invitation && outrigger status --fail -q
      interval: 5s
      start_period: 60s
    hostname: mesh
    environment:
      OUTRIGGER_INIT: "true"
      OUTRIGGER_ADDRESS: mesh
    volumes: [mesh:/var/lib/outrigger, shop:/members/shop, web:/members/web]

  shop:
    <<: *member
    command: [python3, /app.py, shop]
    hostname: shop
    depends_on: { mesh: { condition: service_healthy } }
    environment:
      OUTRIGGER_JOIN: mesh
      OUTRIGGER_JOIN_TOKEN_FILE: /var/lib/outrigger/invitation
      OUTRIGGER_APP: 127.0.0.1:8080
      # Any other keys of the configuration.
      OUTRIGGER_SETTINGS: |
        service:
          tags: { zone: a }
          health_check: { path: / }
    volumes: [shop:/var/lib/outrigger]

  web:
    <<: *member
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
