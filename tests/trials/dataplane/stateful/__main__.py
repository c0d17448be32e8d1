"""Real databases, queues and clusters on captured machines with strict mutual TLS: each must work with the settings of its run
without sidecars. Each case also removes an access rule, and runs the command that `outrigger status --all` then prints.

Needs root, iproute2, iptables, openssl, dnsmasq, and the programs of each case. `--direct` runs the same programs without
sidecars, which tests the cases themselves. A new case is a function in clusters.py or databases.py, and an entry in `CASES`."""

from dataplane.stateful import clusters, databases
from harness import cases
from harness.needs import need_root, need_tools
from harness.testnet import end_in_good_order

CASES = [clusters.redis_cluster, clusters.sentinel, clusters.nats, clusters.etcd,
         databases.postgres, databases.mariadb, databases.dead_application, databases.switchover]

if __name__ == "__main__":
    options = cases.options(__doc__, CASES)
    options.add_argument("--direct", action="store_true", help="start no sidecars")
    options.add_argument("--capture-all", action="store_true", help="also capture calls to hosts outside the mesh")
    only = options.parse_args().only
    need_root("create network namespaces and firewall rules")
    need_tools("ip", "unshare", "nsenter", "setpriv", "iptables", "openssl", "dnsmasq", "redis-server", "redis-cli",
               "nats-server", "etcd", "etcdctl", "pg_ctlcluster", "mariadbd", "mariadb", "patroni")
    end_in_good_order()
    cases.run(CASES, only, at_once=1)
