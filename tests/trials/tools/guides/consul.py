"""docs/guides/operate/leave-consul.md, with the real Consul and its built-in proxy."""

import json

from harness.checks import check
from harness.trial import Trial
from tools.guides.reader import Reader, install
from tools.joining.machines import Machine

UPSTREAMS = [{"destination_name": "shop", "local_bind_port": 9191}, {"destination_name": "pay", "local_bind_port": 9192}]


def start_consul(name: str, machine: Machine, server: Machine) -> None:
    install("consul", machine)
    proxy = {"upstreams": UPSTREAMS if name == "web" else []}
    config = {"node_name": name, "data_dir": "/var/lib/consul", "bind_addr": machine.address, "disable_update_check": True,
              "connect": {"enabled": True}, "ports": {"dns": 53},
              "service": {"name": name, "port": 8080, "connect": {"sidecar_service": {"proxy": proxy}}}}
    config |= {"server": True, "bootstrap": True} if machine is server else {"retry_join": [server.address]}
    (machine.etc / "consul.json").write_text(json.dumps(config))
    (machine.etc / "nsswitch.conf").write_text("hosts: files dns\n")
    machine.start_application()
    machine.host.spawn(machine.command("exec consul agent -config-file /etc/consul.json"), log=machine.folder / "consul.log")
    machine.until(f"consul catalog services | grep {name}-sidecar-proxy")
    machine.host.spawn(machine.command(f"exec consul connect proxy -sidecar-for {name}"), log=machine.folder / "proxy.log")


def consul() -> None:
    with Trial(hosts=4) as trial:
        reader = Reader(trial, "operate/leave-consul.md", "s1", "pay", "shop", "web")
        s1, pay, shop, web = reader.machines.values()
        for name in ("pay", "shop", "web"):
            start_consul(name, reader.machines[name], pay)
        shop.run("consul intention create -allow web shop")
        web.until("curl --fail http://127.0.0.1:9191/ && curl --fail http://127.0.0.1:9192/")
        s1.set_up("outrigger init")
        for title in ("1. Add a sidecar to the called service", "2. Copy the intentions", "3. Add a sidecar to the caller",
                      "4. Move the calls"):
            reader.follow(title, on="web")
        check(web.host.ask("127.0.0.1:9191", "/")[0] == 200, "the calls can move back")
        pay.host.spawn(pay.command("exec python3 -m http.server 8081"), log=pay.folder / "plain.log")
        by_dns = "http_proxy=http://127.0.0.1:15001 curl -sS --fail http://pay.service.consul:8081/"
        web.until(f"no_proxy=127.0.0.1,localhost,.consul {by_dns}")
        check("404" in web.tries(by_dns).stderr, "names in Consul's DNS work with `no_proxy`, and get 404 without it")
        shop.run("consul intention create -replace -deny web shop")
        web.until("! curl --fail --max-time 5 http://127.0.0.1:9191/")
        shop.run("consul intention create -replace -allow web shop")
        web.until("curl --fail --max-time 5 http://127.0.0.1:9191/")
        reader.follow("5. Remove the service from Consul")
        web.until("! curl --fail --max-time 5 http://127.0.0.1:9191/ && ! consul catalog services | grep -x shop")
        check(web.call("shop") == 200 and web.host.ask("127.0.0.1:9192", "/")[0] == 200, "web still reaches shop and pay")
        shop.host.ask("127.0.0.1:8080", "/healthz?status=503", "POST")
        shop.until("outrigger status | grep 'can the application be called? *NO'")
        check(True, "the sidecar uses the health check")
