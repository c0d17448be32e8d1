//! The introduction of the demo: all processes with their addresses, and commands to try.

use std::{io::Write, path::PathBuf};

use super::{
    DemoError, Scenario,
    commands::{PERCENT, prepare_shift},
    fleet::{CLIENTS, Fleet, InstanceProcesses, NAMES, SERVERS, SPARE},
    load::{CONNECTIONS, RATE},
    sidecar::{NEW_VERSION, Ports, ROUTE},
};

/// Prints the processes and the commands.
pub(super) fn write(fleet: &Fleet<'_>, out: &mut dyn Write) -> Result<(), DemoError> {
    writeln!(out)?;
    for (name, instance) in NAMES.iter().zip(&fleet.instances) {
        let Some(InstanceProcesses { application, address, sidecar: Some(sidecar) }) = &instance.running
        else {
            continue;
        };
        let Ports { traffic, admin, .. } = instance.ports;
        let (pid, sidecar) = (application.pid, sidecar.pid);
        write!(out, "  {name:<8} application at {address} (pid {pid}), sidecar at {traffic} ")?;
        writeln!(out, "(pid {sidecar}), its admin API at {admin}")?;
    }
    for (name, client) in CLIENTS.iter().zip(&fleet.clients) {
        let (Ports { traffic, admin, .. }, pid) = (client.ports, client.process.pid);
        writeln!(out, "  {name:<8} sidecar at {traffic} (pid {pid}), its admin API at {admin}")?;
    }
    if let Some(InstanceProcesses { application, address, .. }) = &fleet.instances[SPARE].running {
        let (name, pid) = (NAMES[SPARE], application.pid);
        writeln!(
            out,
            "  {name:<8} application at {address} (pid {pid}), no sidecar: start it by hand, see below"
        )?;
    }
    let (members, after) = (fleet.sidecars().len(), fleet.converged_after.as_secs_f64());
    let (seed, servers) = (fleet.instances[0].ports.gossip, NAMES[..SERVERS].join(", "));
    write!(
        out,
        "\n  \
           mesh     {members} members discovered each other {after:.1} s after the last one had started, \
           by the seed {seed}\n  \
           store    the sidecars of {servers} become its servers; all others are clients\n\n"
    )?;
    write_commands(fleet, out)?;
    write!(
        out,
        "load: {CONNECTIONS} connections, about {RATE} requests per second through the sidecars of both \
         clients; Ctrl-C stops it\n\n"
    )?;
    Ok(out.flush()?)
}

/// Prints commands to try.
fn write_commands(fleet: &Fleet<'_>, out: &mut dyn Write) -> Result<(), DemoError> {
    let Ports { traffic, admin, .. } = fleet.clients[0].ports;
    let (name, added) = (NAMES[SPARE], fleet.instances[SPARE].ports.admin);
    let (binary, workspace) = (binary()?, fleet.settings.workspace);
    let (binary, directory) = (binary.display(), workspace.path.display());
    write!(
        out,
        "  try      curl -i http://{traffic}/\n  \
           look     curl http://{admin}/v1/services\n  \
           members  {binary} members --admin http://{admin}\n  \
           add      {binary} run --config {directory}/{name}.yaml\n           \
                    ({name}, whose admin API will be at {added}; Ctrl-C stops it)\n"
    )?;
    if fleet.settings.scenario == Scenario::Canary {
        writeln!(out, "  canary   {binary} canary status --admin http://{admin}")?;
    } else {
        let canary = prepare_shift(workspace)?;
        write!(
            out,
            "  shift    {binary} routes put -f {} --admin http://{admin}\n           \
                        ({PERCENT} % of the traffic to {NEW_VERSION}, on all sidecars; `routes rm {ROUTE}` \
                        reverts it)\n",
            canary.display()
        )?;
    }
    for (index, name) in NAMES[..SERVERS].iter().enumerate() {
        let (label, admin) = (if index == 0 { "leads" } else { "" }, fleet.instances[index].ports.admin);
        writeln!(out, "  {label:<8} {binary} raft status --admin http://{admin} # on {name}")?;
    }
    for (index, name) in NAMES[..SERVERS].iter().enumerate() {
        let label = if index == 0 { "kill" } else { "" };
        let pid = fleet.sidecar(index).map(|sidecar| sidecar.pid).unwrap_or_default();
        writeln!(out, "  {label:<8} kill -9 {pid} # the sidecar of {name}")?;
    }
    let traffic = fleet.instances[0].ports.traffic;
    let files = format!("{directory}/certificates/{}", CLIENTS[0]);
    Ok(write!(
        out,
        "           (first the leader, then a second one: no request fails)\n  \
           refused  curl -k https://{traffic}/\n  \
           allowed  curl -k --cert {files}/tls.crt --key {files}/tls.key https://{traffic}/\n  \
           files    {directory}\n\n"
    )?)
}

/// Path of this binary, which starts the other processes.
pub(super) fn binary() -> Result<PathBuf, DemoError> {
    Ok(std::env::current_exe()?)
}
