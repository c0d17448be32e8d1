//! A limit that an error names is a value that is accepted.

use std::{fs, process::Output};

use crate::support::sidecar::{Directory, run};

/// The word after `words` in the output of a command that has failed.
fn named(output: &Output, words: &str) -> String {
    let text = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text)).concat();
    let (_, rest) = text.split_once(words).unwrap_or_else(|| panic!("no `{words}` in {text}"));
    rest.split([' ', ',', '\n']).next().unwrap().to_owned()
}

#[test]
fn both_limits_of_each_lifetime_are_accepted() {
    let init = ["init", "--trust-domain", "mesh.local"];
    for (command, option) in [
        (&init[..], "--root-ttl"),
        (&init, "--crl-ttl"),
        (&init, "--ttl"),
        (&["issue", "web"], "--ttl"),
        (&["token", "create", "web"], "--ttl"),
    ] {
        for side in ["at least ", "at most "] {
            let directory = Directory::new();
            let [dir, out] = ["ca", "out"].map(|name| directory.0.join(name).display().to_string());
            let ca = |arguments: &[&str]| run(&[&["ca"], arguments, &["--dir", &dir]].concat());
            let mut command = command.to_vec();
            if command != init {
                assert!(ca(&init).status.success());
                command.extend(["--out", &out]);
            }
            let limit = named(&ca(&[&command[..], &[option, "1000y"]].concat()), side);
            let output = ca(&[&command[..], &[option, &limit]].concat());
            assert!(output.status.success(), "{command:?} {option} {limit}: {output:?}");
        }
    }
}

#[test]
fn the_limits_that_check_names_are_accepted() {
    let store = format!(
        "mesh: {{ gossip_key: \"{}\", data_dir: /mesh }}\n\
         store: {{ mode: server, bind: 127.0.0.1:7947, data_dir: /store, heartbeat: 101ms, election_timeout: VALUE }}",
        "5a".repeat(32)
    );
    let (direct, redirect) = (
        "routes: [{ direct_response: { status: VALUE } }]",
        "routes: [{ redirect: { path: /a, status: VALUE } }]",
    );
    for (section, wrong, words) in [
        (&*store, "100ms", "use at least "),
        (direct, "1", "number from "),
        (direct, "1000", "number from 200 to "),
        (redirect, "1", "number from "),
        (redirect, "1000", "number from 301 to "),
    ] {
        let directory = Directory::new();
        let check = |value: &str| {
            let file = directory.0.join("outrigger.yaml");
            let start =
                "version: 1\nservice: { name: web, address: 192.0.2.1:8080 }\nmtls: { mode: disabled }";
            fs::write(&file, format!("{start}\n{}\n", section.replace("VALUE", value))).unwrap();
            run(&["check", "--skip-files", &file.display().to_string()])
        };
        let output = check(&named(&check(wrong), words));
        assert!(output.status.success(), "{output:?}");
    }
}
