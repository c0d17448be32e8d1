#!/usr/bin/env python3
"""The dashboard in headless Chromium, with clicks and keys, against real sidecars.

Arguments select cases; default: all. If OUTRIGGER_PICTURES names a directory, it gets pictures of each view."""

import sys

from sidecar import need_packages, need_tools


def main() -> None:
    need_tools("chromium", "npm")
    need_packages(("playwright", "playwright"))
    from dashboard_alone import admin_token, alone, waiting
    from dashboard_large import large
    from dashboard_shop import failures, pages

    cases = {case.__name__: case for case in (alone, admin_token, waiting, large, pages, failures)}
    if set(sys.argv[1:]) - set(cases):
        sys.exit(f"the cases are: {', '.join(cases)}")
    for name in sys.argv[1:] or cases:
        print(f"--- {name}", flush=True)
        cases[name]()


if __name__ == "__main__":
    main()
