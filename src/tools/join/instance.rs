//! Further sidecars on one machine, which systemd runs as `outrigger@NAME`: their directories and their ports.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket},
    path::PathBuf,
};

use super::{machine::Machine, setup::write_line};
use outrigger_console::{
    exit,
    failure::{Failure, context},
    layout::Layout,
};
use outrigger_identity::ca::make_directory;
use outrigger_rt::files::Existing;
use outrigger_types::EndpointAddress;

/// The options of a machine, with the directory and the port offset of its instance.
pub(super) struct Placed {
    pub(super) machine: Machine,
    /// Keeps another command from choosing the same offset before the configuration is written.
    _lock: Option<File>,
}

impl Placed {
    /// Changes nothing without `--instance`.
    pub(super) fn new(machine: &Machine) -> Result<Self, Failure> {
        let Some(name) = &machine.instance else { return Ok(Self { machine: machine.clone(), _lock: None }) };
        let parent = Layout::instances_dir();
        make_directory(&parent).map_err(|error| Failure::from(error).with_hint("run this as root"))?;
        let lock = File::open(&parent).and_then(|lock| lock.lock().map(|()| lock));
        let lock = lock.map_err(context(format!("cannot lock {}", parent.display())))?;
        let others = Layout::instances().into_iter().chain([Layout::system(), Layout::container()]);
        let mut taken = named_ports(&others.map(|layout| layout.file()).collect::<Vec<_>>());
        if let Some(EndpointAddress::Tcp(app)) = &machine.app {
            taken.insert(app.port());
        }
        let offset =
            machine.port_offset.or_else(|| free_offset(|port| !taken.contains(&port) && is_unused(port)));
        let offset = offset.ok_or_else(|| {
            Failure::new(exit::CONFLICT, "no port offset is free").with_hint("choose one with --port-offset")
        })?;
        let machine = Machine { dir: Some(parent.join(name)), port_offset: Some(offset), ..machine.clone() };
        Ok(Self { machine, _lock: Some(lock) })
    }

    /// Writes the variables with which the application and the commands find an instance. Returns lines for the output.
    pub(super) fn write_environment(&self) -> Result<String, Failure> {
        let Self { machine, .. } = self;
        let (Some(_), Some(dir)) = (&machine.instance, &machine.dir) else { return Ok(String::new()) };
        let (proxy, admin, path) = (machine.port(15001), machine.port(15000), dir.join("environment"));
        let variables = format!(
            "http_proxy=http://127.0.0.1:{proxy}\nOUTRIGGER_ADMIN=127.0.0.1:{admin}\nOUTRIGGER_DIR={}",
            dir.display()
        );
        write_line(&path, &variables, Existing::Replace)?;
        Ok(format!(
            "  HTTP proxy      127.0.0.1:{proxy}\n  admin API       127.0.0.1:{admin}\n  as variables    {}\n",
            path.display()
        ))
    }
}

/// Every number after a colon in `files`. This also works for a file with a mistake, and a port too many costs nothing.
fn named_ports(files: &[PathBuf]) -> BTreeSet<u16> {
    let texts: Vec<String> = files.iter().filter_map(|file| fs::read_to_string(file).ok()).collect();
    let parts = texts.iter().flat_map(|text| text.split(':'));
    parts.filter_map(|part| part.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()).collect()
}

/// The lowest offset with which all ports are free. 0 stays for the sidecar without an instance.
fn free_offset(is_free: impl Fn(u16) -> bool) -> Option<u16> {
    (STEP..=MAX_OFFSET).step_by(STEP.into()).find(|offset| PORTS.iter().all(|port| is_free(port + offset)))
}

fn is_unused(port: u16) -> bool {
    [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()].into_iter().all(|any| {
        let errors = [TcpListener::bind((any, port)).err(), UdpSocket::bind((any, port)).err()];
        errors.iter().flatten().all(|error| error.kind() != ErrorKind::AddrInUse)
    })
}

const PORTS: [u16; 7] = [7946, 7947, 15000, 15001, 15006, 15012, 15020];
const STEP: u16 = 100;
/// Linux takes the ports of outgoing connections from 32768 upwards.
const MAX_OFFSET: u16 = 17_700;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ports_in_the_file_of_a_stopped_sidecar_are_not_chosen() {
        let file = std::env::temp_dir().join(format!("outrigger-instance-{}", std::process::id()));
        fs::write(&file, "mesh: { bind: \"0.0.0.0:8046\" }\nservice: { address: [::1]:15201, typo").unwrap();
        let taken = named_ports(&[file.clone(), file.with_extension("missing")]);
        fs::remove_file(file).unwrap();
        assert_eq!(free_offset(|port| !taken.contains(&port)), Some(300));
        assert_eq!((free_offset(|_| true), free_offset(|_| false)), (Some(100), None));
    }
}
