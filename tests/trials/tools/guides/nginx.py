"""docs/guides/traffic/nginx.md, with the real nginx."""

import ssl

from harness import processes
from harness.checks import check, wait_for
from harness.trial import Trial
from tools.guides.reader import Reader, install
from tools.joining.machines import LIMIT, Machine

MAIN_CONFIG = "user root; pid /var/lib/nginx/pid; events {} http { access_log off; include /etc/nginx/conf.d/*.conf; }"
SITE = "shop.example.com"


def start_nginx(trial: Trial, edge: Machine, visitor: Machine) -> None:
    install("nginx", edge)
    (edge.etc / "nginx/conf.d").mkdir(parents=True)
    (edge.var / "nginx").mkdir()
    (edge.etc / "nginx/nginx.conf").write_text(MAIN_CONFIG)
    edge.run(f"openssl req -x509 -newkey rsa:2048 -nodes -config /dev/null -subj /CN={SITE} -addext subjectAltName=DNS:{SITE} "
             "-keyout /etc/nginx/shop.key -out /etc/nginx/shop.crt")
    for machine in (edge, visitor):
        (machine.folder / ".curlrc").write_text(f"cacert = {edge.etc}/nginx/shop.crt\n")
    master = edge.host.spawn(edge.command("exec nginx -g 'daemon off;'"), log=edge.folder / "nginx.log")
    # A master that is killed leaves its worker behind.
    trial.ends.callback(processes.end, master)
    wait_for((edge.var / "nginx/pid").exists, "nginx runs", LIMIT)


def check_upgrade(edge: Machine, visitor: Machine) -> None:
    context = ssl.create_default_context(cafile=edge.etc / "nginx/shop.crt")
    plain = visitor.host.connect(f"{edge.address}:443", LIMIT)
    with context.wrap_socket(plain, server_hostname=SITE) as tunnel:
        tunnel.sendall(f"GET / HTTP/1.1\r\nHost: {SITE}\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n".encode())
        head = tunnel.recv(4096)
        tunnel.sendall(b"hello")
        check(head.startswith(b"HTTP/1.1 101") and tunnel.recv(5) == b"hello", "an upgrade passes", head)


def nginx() -> None:
    with Trial(hosts=3) as trial:
        reader = Reader(trial, "traffic/nginx.md", "s1", "edge", "visitor")
        shop, edge, visitor = reader.machines.values()
        shop.start_application()
        shop.set_up("outrigger init --service shop --app 127.0.0.1:8080")
        start_nginx(trial, edge, visitor)
        for title in ("1. Join the machine of nginx", "2. Route the public name", "3. Configure nginx", "4. Send a request"):
            reader.follow(title, on="edge")
        curl = f"curl -sS --resolve {SITE}:443:{edge.address} https://{SITE}"
        claims = ("Host", "X-Forwarded-For", "X-Forwarded-Proto", "X-Forwarded-Host", "Forwarded")
        seen = visitor.run(f"{curl}/headers " + " ".join(f"-H '{name}: claimed'" for name in claims)).lower()
        print(seen)
        fields = (f"host: {SITE}", f"x-forwarded-for: {visitor.address}", "x-forwarded-proto: https", "x-outrigger-source: edge")
        check(all(field in seen for field in fields), "the application sees the site and the visitor", seen)
        check("claimed" not in seen, "  and nothing that the visitor claims", seen)
        check_upgrade(edge, visitor)
        shop.run("outrigger intentions deny edge --to shop")
        visitor.until(f"{curl} | grep '403 Forbidden: denied'")
        shop.run("outrigger routes rm public-shop")
        visitor.until(f"{curl} | grep '^404'")
        edge.kill()
        check("<title>502 Bad Gateway" in visitor.run(curl), "the errors are those of the guide")
