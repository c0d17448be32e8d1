#!/usr/bin/env python3
"""Builds all that a release publishes: a Debian package, an archive and a bill of materials for x86-64 and for arm64,
the container image for this machine's architecture, and SHA256SUMS. docs/internals/releasing.md lists the tools that it needs."""

import argparse
import email.utils
import gzip
import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "manual"))

import materials
from book_links import without_outside_links
from materials import ROOT

VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text(encoding="utf-8"))["workspace"]["package"]["version"]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
# By Debian's name: the name for compilers, and that in the output of readelf.
CPUS = {"amd64": "x86_64", "arm64": "aarch64"}
ELF_MACHINES = {"amd64": "X86-64", "arm64": "AArch64"}
NATIVE = "arm64" if platform.machine() == "aarch64" else "amd64"
COMPLETIONS = {"bash": "bash-completion/completions/outrigger", "zsh": "zsh/vendor-completions/_outrigger",
               "fish": "fish/vendor_completions.d/outrigger.fish"}
DOC = "share/doc/outrigger"
MANUAL = ("README.md", "ARCHITECTURE.md", "CHANGELOG.md", "LICENSE", "SECURITY.md", "config", "deploy", "docs", "examples")
UNITS = ("outrigger.service", "outrigger@.service")

# Contents by relative path.
Files = dict[str, bytes]


def main() -> None:
    given = arguments()
    architectures = [NATIVE] if given.native else list(CPUS)
    prebuilt = {name: path.resolve() for name in architectures if (path := getattr(given, name))}
    # Checked now, because they are first used after a long build.
    tools = ["cargo", "git", "dpkg-deb", "readelf", "tar", *([] if given.no_image else ["buildah"])]
    for name in set(architectures) - {NATIVE, *prebuilt}:
        tools += [linker(name), *([f"qemu-{CPUS[name]}"] if given.profile == "pgo" else [])]
    if missing := [tool for tool in tools if not shutil.which(tool)]:
        sys.exit(f"not installed: {', '.join(missing)}. --native and --no-image need fewer tools")
    if given.out.exists() and any(given.out.iterdir()):
        sys.exit(f"{given.out} is not empty; remove it, or choose another directory with --out")
    os.umask(0o022)
    binaries = {name: prebuilt.get(name) or compile_for(name, given.profile) for name in architectures}
    for name, binary in binaries.items():
        check_binary(name, binary)
    # Equal binaries give equal packages and archives.
    os.environ.setdefault("SOURCE_DATE_EPOCH", run("git", "log", "-1", "--format=%ct").decode().strip())
    given.out.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=given.out.parent.resolve()) as folder:
        release = Release(Path(folder), binaries[NATIVE], given)
        for name, binary in binaries.items():
            release.add(name, binary)
        sums = checksums("sha256", read(release.out))
        write(release.out, {"SHA256SUMS": sums})
        release.out.rename(given.out)
    print(f"{given.out}:\n{sums.decode()}", end="")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=TARGET / "packages", metavar="DIR", help="default: target/packages")
    parser.add_argument("--profile", default="pgo", help="Cargo's profile; default: pgo, built by build/pgo/pgo.sh")
    for name in CPUS:
        parser.add_argument(f"--{name}", type=Path, metavar="BINARY", help=f"a binary of this commit, with {materials.FEATURES}")
    parser.add_argument("--native", action="store_true", help="only for this machine's architecture")
    parser.add_argument("--no-image", action="store_true", help="leave out the container image")
    parser.add_argument("--base-image", metavar="NAME", help="a Debian image instead of the one in the Dockerfile")
    parser.add_argument("--revision", type=int, default=1, metavar="N", help="of the Debian package; default: 1")
    parser.add_argument("--maintainer", default="Outrigger maintainers <maintainers@outrigger.invalid>",
                        metavar="'NAME <MAIL>'", help="of the Debian package")
    return parser.parse_args()


def triple(architecture: str) -> str:
    return f"{CPUS[architecture]}-unknown-linux-gnu"


def linker(architecture: str) -> str:
    return f"{CPUS[architecture]}-linux-gnu-gcc"


def image_file(architecture: str) -> str:
    return f"outrigger-{VERSION}-image-{architecture}.tar"


def compile_for(architecture: str, profile: str) -> Path:
    target = triple(architecture)
    if architecture != NATIVE:
        os.environ.setdefault(f"CARGO_TARGET_{target.upper().replace('-', '_')}_LINKER", linker(architecture))
    if profile == "pgo":
        return Path(run(ROOT / "build/pgo/pgo.sh", target).decode().strip())
    run("cargo", "build", "--locked", "--package=outrigger", materials.FEATURES, "--profile", profile, "--target", target,
        "--target-dir", TARGET)
    return TARGET / target / ("debug" if profile == "dev" else profile) / "outrigger"


def check_binary(architecture: str, binary: Path) -> None:
    if ELF_MACHINES[architecture] not in run("readelf", "--file-header", binary).decode():
        sys.exit(f"{binary} is no program for {architecture}")
    if architecture == NATIVE and run(binary, "--version").decode().split() != ["outrigger", VERSION]:
        sys.exit(f"{binary} is not outrigger {VERSION}")


class Release:
    """Assembles files below `work`, and puts the results into `out`."""

    def __init__(self, work: Path, native_binary: Path, given: argparse.Namespace) -> None:
        self.work, self.out, self.given = work, work / "out", given
        run(native_binary, "man", work / "man")
        self.share = {f"share/man/man1/{name}.gz": gzip.compress(page, mtime=0) for name, page in read(work / "man").items()}
        self.share |= {f"share/{path}": run(native_binary, "completions", shell) for shell, path in COMPLETIONS.items()}
        self.share["share/outrigger/schema.json"] = run(native_binary, "schema")
        self.manual = manual()

    def add(self, architecture: str, binary: Path) -> None:
        name = f"outrigger-{VERSION}-linux-{architecture}"
        crates = materials.crates(triple(architecture))
        components = materials.crate_components(crates)
        write(self.out, {f"{name}.cdx.json": materials.bill("application", VERSION, components)})
        program = binary.read_bytes()
        legal = {"copyright": (ROOT / "LICENSE").read_bytes(), "third-party.txt": materials.licences(crates)}
        self.archive(name, {"outrigger": program} | legal | self.manual | self.share)
        usr = {"bin/outrigger": program} | below(DOC, legal)
        self.debian_package(architecture, binary, below("usr", usr | below(DOC, self.manual) | self.share))
        if architecture == NATIVE and not self.given.no_image:
            image = self.image(image_file(architecture), usr)
            components += materials.debian_components(image)
            image.with_suffix(".cdx.json").write_bytes(materials.bill("container", VERSION, components))

    def archive(self, name: str, files: Files) -> None:
        write(self.work / name, files)
        run("tar", "--sort=name", "--owner=0", "--group=0", f"--mtime=@{os.environ['SOURCE_DATE_EPOCH']}",
            "-C", self.work, "-czf", self.out / f"{name}.tar.gz", name)

    def debian_package(self, architecture: str, binary: Path, files: Files) -> None:
        # For dpkg, 1.0.0~rc.1 comes before 1.0.0.
        version = f"{VERSION.replace('-', '~')}-{self.given.revision}"
        files = files | self.debian_documents(version)
        files |= {f"lib/systemd/system/{unit}": self.manual[f"examples/systemd/{unit}"] for unit in UNITS}
        glibc = max(map(int, re.findall(rb"GLIBC_2\.(\d+)", run("readelf", "--version-info", binary))))
        control = read(ROOT / "build/packages/debian") | {"md5sums": checksums("md5", files)}
        # For preinst, which runs before the files are unpacked.
        control["outrigger.new"] = files["usr/bin/outrigger"]
        control["control"] = control["control"].decode().format(
            version=version, architecture=architecture, glibc=f"2.{glibc}",
            maintainer=self.given.maintainer, kibibytes=sum(map(len, files.values())) // 1024).encode()
        write(self.work / architecture, files | below("DEBIAN", control))
        # No tilde in the name: GitHub would rename the file, and SHA256SUMS would no longer list it.
        package = self.out / f"outrigger_{VERSION}-{self.given.revision}_{architecture}.deb"
        run("dpkg-deb", "--root-owner-group", "-Zgzip", "-z6", "--build", self.work / architecture, package)

    def debian_documents(self, version: str) -> Files:
        """What Debian's policy asks of each package, and the settings for its tools."""
        date = email.utils.formatdate(int(os.environ["SOURCE_DATE_EPOCH"])).replace("-0000", "+0000")
        changes = (f"outrigger ({version}) unstable; urgency=medium\n\n  * Release {VERSION}; see changelog.gz.\n\n"
                   f" -- {self.given.maintainer}  {date}\n")
        written = read(ROOT / "build/packages/debian-doc")
        return {f"usr/{DOC}/copyright": written["copyright"],
                f"usr/{DOC}/changelog.gz": gzip.compress(self.manual["CHANGELOG.md"], mtime=0),
                f"usr/{DOC}/changelog.Debian.gz": gzip.compress(changes.encode(), mtime=0),
                "usr/share/lintian/overrides/outrigger": written["lintian-overrides"],
                "etc/needrestart/conf.d/outrigger.conf": written["needrestart.conf"]}

    def image(self, name: str, usr: Files) -> Path:
        context, id_file = self.work / "image", self.work / "image-id"
        write(context / "out", usr)
        base = [f"--build-arg=RUNTIME_IMAGE={self.given.base_image}"] if self.given.base_image else []
        # The format of OCI has no health check.
        run("buildah", "build", "--format=docker", f"--build-context=build={context}", f"--iidfile={id_file}", *base,
            f"--label=org.opencontainers.image.version={VERSION}", "--file", ROOT / "Dockerfile", context)
        image = id_file.read_text(encoding="utf-8").removeprefix("sha256:")
        run("buildah", "push", "--quiet", image, f"docker-archive:{self.out / name}:outrigger:latest")
        run("buildah", "rmi", image)
        return self.out / name


def manual() -> Files:
    """Returns the pages and examples, without links to files that a package lacks."""
    files = {name: (ROOT / name).read_bytes() for name in run("git", "ls-files", *MANUAL).decode().splitlines()}
    paths = set(files) | {str(parent) for name in files for parent in Path(name).parents}
    return files | {name: without_outside_links(page.decode(), name, lambda path: path in paths).encode()
                    for name, page in files.items() if name.endswith(".md")}


def below(folder: str, files: Files) -> Files:
    return {f"{folder}/{name}": content for name, content in files.items()}


def read(folder: Path) -> Files:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def write(folder: Path, files: Files) -> None:
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        if content.startswith((b"#!", b"\x7fELF")):
            path.chmod(0o755)


def checksums(algorithm: str, files: Files) -> bytes:
    return "".join(f"{hashlib.new(algorithm, files[name]).hexdigest()}  {name}\n" for name in sorted(files)).encode()


def run(*command: str | Path, stdin: bytes | None = None) -> bytes:
    done = subprocess.run(command, cwd=ROOT, input=stdin, stdout=subprocess.PIPE, check=False)
    if done.returncode != 0:
        sys.exit(f"{done.stdout.decode(errors='replace')}failed: {' '.join(map(str, command))}")
    return done.stdout


if __name__ == "__main__":
    main()
