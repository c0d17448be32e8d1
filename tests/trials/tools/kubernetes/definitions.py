"""The resource definitions of the trial's cluster: the real ones of the Gateway API, and stand-ins for those of other tools."""

import functools
import re
import sys

from tools.kubernetes import images
from tools.kubernetes.cluster import Json

# A program of the Kubernetes project that embeds the files of a release of the Gateway API. It is read, and never run.
CARRIER = "cloud-provider-kind"
EMBEDDED = rb"apiVersion: apiextensions\.k8s\.io/v1\nkind: CustomResourceDefinition\n[^\0]*?\n  storedVersions: null\n"


@functools.cache
def of_routes() -> str:
    """HTTPRoute and GRPCRoute of the standard channel, with their defaults and CEL rules, as YAML."""
    embedded = (one.decode() for one in re.findall(EMBEDDED, images.which(CARRIER).read_bytes()))
    routes = [one for one in embedded if "/channel: standard\n" in one and re.search(r"\n  name: (http|grpc)routes\.", one)]
    if len(routes) != 2:
        sys.exit(f"{CARRIER} has {len(routes)} of the 2 definitions of routes")
    return "---\n".join(map(with_all_redirects, routes))


def with_all_redirects(definition: str) -> str:
    """The only change: Gateway API 1.4 lacks three status codes that the mesh profile of 1.6 tests."""
    return re.sub(r"(?m)^ +- 301\n( +- )302\n(?! +- )", r"\g<0>\g<1>303\n\g<1>307\n\g<1>308\n", definition)


def stand_in(kind: str, api_version: str) -> Json:
    """Checks nothing, and adds no defaults."""
    group, name = api_version.split("/")
    plural = f"{kind.lower()}s"
    version = {"name": name, "served": True, "storage": True,
               "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}}
    return {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{plural}.{group}"},
            "spec": {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": [version]}}
