"""Runs guides as they are printed, on machines in a test network. Arguments select the guides: `nginx`, `consul`,
`two_sites`, `istio` and `backups`. The first two need the programs of these names, and the last one `age`. Needs root."""

import sys
from collections.abc import Callable

from harness.needs import missing_tools, need_tools, not_tried, skip
from harness.testnet import missing
from tools.guides.backups import backups
from tools.guides.consul import consul
from tools.guides.istio import istio
from tools.guides.nginx import nginx
from tools.guides.two_sites import two_sites

CASES: dict[str, tuple[Callable[[], None], list[str]]] = {
    "nginx": (nginx, ["nginx", "openssl"]), "consul": (consul, ["consul"]), "two_sites": (two_sites, []),
    "istio": (istio, []), "backups": (backups, ["age", "age-keygen"]),
}

if __name__ == "__main__":
    if unmet := missing():
        skip(*unmet)
    need_tools("curl", "unshare")
    for name in sys.argv[1:] or CASES:
        print(f"--- {name}", flush=True)
        case, tools = CASES[name]
        if unmet := missing_tools(*tools):
            not_tried(*unmet)
        else:
            case()
