"""docs/guides/traffic/from-istio.md, on the example bookshop."""

import re

from harness import processes
from harness.checks import wait_for
from harness.programs import ROOT
from harness.trial import Trial
from tools.guides.reader import Reader
from tools.joining.machines import LIMIT

PAGE = "traffic/from-istio.md"


def istio() -> None:
    with Trial(hosts=1) as trial:
        reader = Reader(trial, PAGE, "shop")
        shop = reader.machines["shop"]
        script = shop.host.spawn(shop.command(f"exec {ROOT}/examples/bookshop/run.sh"), log=shop.log)
        trial.ends.callback(processes.end, script)
        wait_for(lambda: "The bookshop runs" in shop.log.read_text(), "the bookshop runs", LIMIT, shop.log.read_text)
        # Stands in for OUTRIGGER_DIR, because each command has a shell of its own.
        (shop.etc / "outrigger").symlink_to(shop.folder / "bookshop/edge")
        shop.until("[ $(outrigger members | grep -c alive) = 5 ]")
        for title in re.findall(r"^## (.*)", (ROOT / "docs/guides" / PAGE).read_text(), re.MULTILINE):
            reader.follow(title, on="shop")
        shop.run("[ $(wc -l < bookshop/reviews-v2.app.log) -ge 30 ]")
