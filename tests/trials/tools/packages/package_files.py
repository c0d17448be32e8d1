"""Checks the files that packages.py built: checksums, bills of materials, lintian, completions in real shells, man pages, and
that the binary of each archive proxies a request, that for arm64 under qemu-user."""

import json
import os
import re
import tempfile
from pathlib import Path

from harness.checks import check
from harness.hosts import instance
from harness.needs import need_packages, need_root, need_tools, not_tried
from harness.programs import ROOT, echo_app
from harness.sidecar import Sidecar, base_config
from tools.packages.packages import RELEASE, built, native, run

need_packages(("cyclonedx-python-lib[json-validation]", "cyclonedx"))
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator


def check_lists() -> None:
    verified = run("sha256sum", "--check", built("SHA256SUMS"), cwd=RELEASE).splitlines()
    check(len(verified) == len(list(RELEASE.iterdir())) - 1, "each file has its checksum", verified)
    for path in sorted(RELEASE.glob("*.cdx.json")):
        error = JsonStrictValidator(SchemaVersion.V1_5).validate_str(path.read_text(encoding="utf-8"))
        check(error is None, f"{path.name} is valid CycloneDX", error)
        names = {component["name"] for component in json.loads(path.read_bytes())["components"]}
        check({"rustls", "tikv-jemalloc-sys"} <= names and "proptest" not in names, "  with the crates of the binary only", names)
        check(("iptables" in names) == ("image" in path.name), "  and with Debian's packages only for the image", names)


def check_policy() -> None:
    for package in RELEASE.glob("*.deb"):
        said = run("lintian", "--fail-on", "error", package)
        check("unused-override" not in said, f"lintian finds no error in {package.name}", said)
    plain, template = ({line for line in (ROOT / "examples/systemd" / name).read_text().splitlines() if line[:1] != "#"}
                       for name in ("outrigger.service", "outrigger@.service"))
    different = {line for line in plain ^ template if not any(word in line for word in ("outrigger", "Directory", "Description"))}
    check(not different, "both units differ only in their paths", different)


def unpack(architecture: str, folder: Path) -> Path:
    run("tar", "-C", folder, "-xf", built(f"*-{architecture}.tar.gz"))
    return built(f"*-{architecture}", folder)


def check_help(share: Path) -> None:
    offered = run("bash", "-c", f"source {share}/bash-completion/completions/outrigger; COMP_WORDS=(outrigger dem); "
                                "COMP_CWORD=1; _outrigger outrigger dem outrigger; echo ${COMPREPLY[*]}")
    check(offered.split() == ["demo"], "bash completes a command, and no hidden one", offered)
    offered = run("fish", "--no-config", "-c", f"source {share}/fish/*/outrigger.fish; complete -C 'outrigger status --fa'")
    check(offered.startswith("--fail"), "fish completes an option", offered)
    run("zsh", "-n", share / "zsh/vendor-completions/_outrigger")
    page = run("sh", "-c", f"zcat {share}/man/man1/outrigger-intentions-allow.1.gz | groff -man -Tascii -P-cbou")
    check("outrigger intentions allow" in " ".join(page.split()) and "--to" in page, "a subcommand has a man page with its options", page)


def check_links(manual: Path) -> None:
    linked = [page.parent / path for page in manual.rglob("*.md")
              for path in re.findall(r"\]\(([\w./-]+)[#)]", page.read_text(encoding="utf-8"))]
    missing = [path for path in linked if not path.exists()]
    check(bool(linked) and not missing, "the pages link only to files of the package", missing)


def check_proxying(unpacked: Path, *launcher: str) -> None:
    os.environ["OUTRIGGER_BIN"] = str(unpacked / "outrigger")
    with echo_app() as app, Sidecar(base_config(app), launcher=launcher) as sidecar:
        check(instance(sidecar.outbound) == "app", f"{unpacked.name} proxies a request {' '.join(launcher)}")


def main() -> None:
    need_root("build the packages")
    need_tools("zsh", "fish", "groff", "qemu-aarch64", "lintian")
    check_lists()
    check_policy()
    with tempfile.TemporaryDirectory(prefix="outrigger-") as folder:
        unpacked = unpack(native(), Path(folder))
        check_help(unpacked / "share")
        check_links(unpacked)
        check_proxying(unpacked)
        if not any(RELEASE.glob("*-arm64.tar.gz")):
            not_tried("arm64", "the packages were built without arm64")
            return
        unpacked = unpack("arm64", Path(folder))
        # Kernels for arm64 have pages of up to 64 KiB, and jemalloc aborts if it was built for smaller ones.
        for page_size in ("4096", "65536"):
            check_proxying(unpacked, "qemu-aarch64", "-L", "/usr/aarch64-linux-gnu", "-p", page_size)


if __name__ == "__main__":
    main()
