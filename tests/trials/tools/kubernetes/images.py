"""Container images for the trial of Kubernetes, from the files of this machine: no registry, and no build tool."""

import hashlib
import io
import json
import platform
import re
import shutil
import struct
import subprocess
import tarfile
from pathlib import Path

PYTHON = Path("/usr/bin/python3")
NATIVE = "arm64" if platform.machine() == "aarch64" else "amd64"
PAUSE = "localhost/pause:1"
SIDECAR = "outrigger:latest"
APP = "localhost/app:1"
# A sidecar that cannot start.
BROKEN = "localhost/broken:1"
# Stands in for the image of examples/kubernetes.
BUSYBOX = "busybox:1.37"
# The Dockerfile gives this program a group and the capability NET_RAW (13), here as `struct vfs_cap_data` of revision 2.
SETPRIV = "/usr/lib/outrigger/setpriv"
NET_RAW = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0).decode()

# By path in the image: a file or directory to copy, or the target of a link.
Files = dict[str, Path | str]


def write_fixed(folder: Path) -> list[Path]:
    """Writes the images that do not depend on the binary under test."""
    library = Path(output(PYTHON, "-c", "import os; print(os.path.dirname(os.__file__))").strip())
    app = busybox() | programs(PYTHON, which("curl")) | libraries(*library.glob("lib-dynload/*.so"))
    app |= {str(path): path for path in library.iterdir() if not path.name.startswith(("test", "config-", "site"))}
    app |= {str(library / "site.py"): library / "site.py", "/usr/bin/app": Path(__file__).with_name("app.py")}
    return [write(folder, PAUSE, busybox(), ["sh", "-c", "trap exit TERM; sleep 1000000 & wait"]),
            write(folder, BUSYBOX, busybox(), []), write(folder, BROKEN, busybox(), ["false"]), write(folder, APP, app, [])]


def write_sidecar(folder: Path, binary: Path, name: str = SIDECAR) -> Path:
    """Has the user and the entry point of the Dockerfile, and those programs of its base image that the manual uses."""
    iptables = which("xtables-nft-multi")
    extensions = next(Path("/usr/lib").glob("*/xtables"))
    files: Files = {"/usr/bin/outrigger": binary, str(extensions): extensions}
    files |= libraries(binary, *extensions.iterdir()) | programs(iptables, *map(which, ("nft", "ip", "sh", "cat", "rm", "tar")))
    files |= {SETPRIV: which("setpriv")} | libraries(which("setpriv"))
    files |= {f"/usr/bin/{tool}{end}": iptables.name for tool in ("iptables", "ip6tables") for end in ("", "-save", "-restore")}
    return write(folder, name, files, ["/usr/bin/outrigger"], "1337:1337")


def busybox() -> Files:
    program = which("busybox")
    return {f"/bin/{name}": "/usr/bin/busybox" for name in output(program, "--list").split()} | programs(program)


def programs(*paths: Path) -> Files:
    return {f"/usr/bin/{path.name}": path for path in paths} | libraries(*paths)


def libraries(*paths: Path) -> Files:
    return {name: Path(name) for name in re.findall(r"(/\S+) \(0x", output("ldd", *paths))}


def which(name: str) -> Path:
    return Path(shutil.which(name) or name)


def output(*command: str | Path) -> str:
    # ldd fails for a static program.
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def with_capability(file: tarfile.TarInfo) -> tarfile.TarInfo:
    file.gid, file.mode, file.pax_headers = 1338, 0o750, {"SCHILY.xattr.security.capability": NET_RAW}
    return file


def write(folder: Path, name: str, files: Files, entry: list[str], user: str = "", architecture: str = NATIVE) -> Path:
    """Writes an archive in the format of `docker save`."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as archive:
        temporary = tarfile.TarInfo("tmp")
        temporary.type, temporary.mode = tarfile.DIRTYPE, 0o1777
        archive.addfile(temporary)
        for path, source in files.items():
            if isinstance(source, Path):
                archive.add(source, path.lstrip("/"), filter=with_capability if path == SETPRIV else None)
            else:
                link = tarfile.TarInfo(path.lstrip("/"))
                link.type, link.linkname = tarfile.SYMTYPE, source
                archive.addfile(link)
    config = {"os": "linux", "architecture": architecture,
              "config": {"Env": ["PATH=/usr/bin:/bin"], "Entrypoint": entry, "User": user},
              "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer.getbuffer()).hexdigest()}"]}}
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    parts = {"layer.tar": layer.getvalue(), "config.json": json.dumps(config).encode(),
             "manifest.json": json.dumps(manifest).encode()}
    result = folder / f"{re.sub('[/:]', '-', name)}.tar"
    with tarfile.open(result, "w") as archive:
        for part, content in parts.items():
            head = tarfile.TarInfo(part)
            head.size = len(content)
            archive.addfile(head, io.BytesIO(content))
    return result
