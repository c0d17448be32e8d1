//! Runs a test in a network namespace of its own, where the machine has an address besides loopback that nobody else can reach.

use std::{
    env,
    net::{IpAddr, Ipv4Addr},
    process::Command,
    thread,
};

use outrigger_testkit::{Need, has_if};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// Set for the process in the namespace.
const INSIDE: &str = "OUTRIGGER_TEST_IN_OWN_NETWORK";

/// Returns that address in the namespace. Outside, it runs the calling test again in there, and returns `None` if it has passed.
pub(crate) fn own_network() -> Option<IpAddr> {
    if env::var_os(INSIDE).is_some() {
        return Some(ADDRESS.into());
    }
    let inside = || {
        let script = format!("ip link set lo up && ip address add {ADDRESS}/32 dev lo && exec \"$@\"");
        let mut command = Command::new("unshare");
        command.args(["--net", "--map-root-user", "sh", "-c", &script, "sh"]).env(INSIDE, "1");
        command
    };
    has_if(Need::Namespaces, inside().arg("true").output().ok().filter(|output| output.status.success()))?;
    let name = thread::current().name().expect("a test runs on a thread with its name").to_owned();
    let tests = env::current_exe().expect("the tests have a path");
    let output = inside()
        .arg(tests)
        .args(["--exact", &name, "--include-ignored"])
        .output()
        .expect("`unshare` has run before");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains(" 1 passed"), "{text}");
    None
}
