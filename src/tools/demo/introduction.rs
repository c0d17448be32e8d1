//! The introduction of the demo: the dashboard and commands to try; on request all processes with their addresses.

use std::{io::Write, net::SocketAddr, path::Path};

use super::{
    DemoError, Scenario,
    commands::{PERCENT, prepare_shift},
    fleet::{CARTS, Caller, EDGE, Fleet, InstanceProcesses, NAMES, SERVERS, SPARE},
    load::EDGE_RATE,
    process::Process,
    sidecar::{NEW_VERSION, Ports, ROUTE},
};

/// Prints the first lines, and writes the file that points a shell to this mesh.
pub(super) fn write(fleet: &Fleet<'_>, out: &mut dyn Write) -> Result<(), DemoError> {
    let Ports { admin, outbound, .. } = fleet.edge.ports;
    let (binary, token) = (quoted(&std::env::current_exe()?), quoted(&fleet.settings.token_file));
    // A function, because this binary may not be installed.
    let script = format!(
        "export OUTRIGGER_ADMIN=http://{admin} OUTRIGGER_TOKEN_FILE={token}\n\
         outrigger() {{ {binary} \"$@\"; }}\n"
    );
    let script = quoted(&fleet.settings.workspace.write("env", &script).map_err(DemoError::Workspace)?);
    let carts = CARTS.len();
    writeln!(
        out,
        "dashboard  http://{admin}/ui\n\
         token      {token}\n\
         mesh       http://{outbound} → edge → web → cart ({carts}) → pay ({SPARE}), mutual TLS; Ctrl-C ends it\n\
         try        . {script}; outrigger status --all; outrigger operators login\n           \
                    outrigger top, outrigger tap, outrigger explain --from cart GET http://pay/charges\n"
    )?;
    Ok(out.flush()?)
}

/// Prints the processes, and more commands.
pub(super) fn write_details(fleet: &Fleet<'_>, out: &mut dyn Write) -> Result<(), DemoError> {
    let at = |address: SocketAddr, process: &Process| format!("at {address} (pid {})", process.pid);
    let Ports { outbound, admin, .. } = fleet.edge.ports;
    writeln!(out, "  {EDGE:<8} sidecar {}, its admin API at {admin}", at(outbound, &fleet.edge.process))?;
    let callers = fleet.callers.iter().map(|Caller { name, application, address, sidecar }| {
        (name, at(*address, application), Some(&sidecar.process), sidecar.ports)
    });
    let instances = NAMES.iter().zip(&fleet.instances).filter_map(|(name, instance)| {
        let InstanceProcesses { application, address, sidecar } = instance.running.as_ref()?;
        Some((name, at(*address, application), sidecar.as_ref(), instance.ports))
    });
    for (name, application, sidecar, Ports { inbound, admin, .. }) in callers.chain(instances) {
        match sidecar {
            Some(sidecar) => {
                writeln!(out, "  {name:<8} sidecar {}, its admin API at {admin}", at(inbound, sidecar))?;
            }
            None => writeln!(out, "  {name:<8} no sidecar: start it by hand, see below")?,
        }
        writeln!(out, "           application {application}")?;
    }
    let (members, after) = (fleet.sidecars().len(), fleet.converged_after.as_secs_f64());
    let (seed, servers) = (fleet.instances[0].ports.gossip, NAMES[..SERVERS].join(", "));
    writeln!(
        out,
        "\n  \
           gossip   {members} members found each other after {after:.1} s, by the seed {seed}\n  \
           store    the sidecars of {servers} are its servers; all others are clients\n"
    )?;
    write_commands(fleet, out)?;
    if fleet.settings.scenario != Scenario::Queue {
        writeln!(out, "load: about {EDGE_RATE} requests per second to the edge\n")?;
    }
    Ok(out.flush()?)
}

/// Prints commands for a shell that has read the file `env`.
fn write_commands(fleet: &Fleet<'_>, out: &mut dyn Write) -> Result<(), DemoError> {
    let (name, added) = (NAMES[SPARE], fleet.instances[SPARE].ports.admin);
    let directory = quoted(&fleet.settings.workspace.path);
    writeln!(
        out,
        "  members  outrigger members\n  \
           add      outrigger run --config {directory}/{name}.yaml\n           \
                    ({name}, whose admin API will be at {added}; Ctrl-C stops it)"
    )?;
    if fleet.settings.scenario == Scenario::Canary {
        writeln!(out, "  canary   outrigger canary status")?;
    } else {
        let file = quoted(&prepare_shift(fleet.settings.workspace)?);
        writeln!(
            out,
            "  shift    outrigger routes put -f {file}\n           \
                        ({PERCENT} % of the traffic to {NEW_VERSION}, on all sidecars; `routes rm {ROUTE}` reverts it)"
        )?;
    }
    let (Ports { inbound, admin, .. }, cart) = (fleet.instances[0].ports, CARTS[0]);
    Ok(writeln!(
        out,
        "  leads    outrigger raft status --admin http://{admin}\n           \
                    (kill the sidecar of the leader, then that of the next one: no request fails)\n  \
           refused  curl -k https://{inbound}/\n  \
           allowed  cd {directory}/certificates/{cart}\n           \
                    curl -k --cert tls.crt --key tls.key https://{inbound}/\n  \
           files    {directory}\n"
    )?)
}

/// A path as one word for a shell.
pub(super) fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_quoted_path_as_it_is() {
        for path in ["/tmp/demo-1/env", "/tmp/it's $HOME; *"] {
            let script = format!("printf %s {}", quoted(Path::new(path)));
            let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(output.stdout, path.as_bytes());
        }
    }
}
