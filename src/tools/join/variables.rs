//! `outrigger run` without a file: does `init` or `join` with the values of variables at the first start, and writes the
//! configuration anew at each later one.

mod kubernetes;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use self::kubernetes::Pod;
use super::{
    file::ConfigFile,
    init::{InitArgs, found},
    join::{JoinArgs, become_member, first_seed, rejoin_or_return},
    machine::Machine,
    setup::{Origin, SETTINGS, read_configuration, write_configuration},
};
use outrigger_authority::joining::Settings;
use outrigger_console::{
    exit,
    failure::{Failure, context},
    layout::Layout,
};
use outrigger_identity::PodVolume;
use outrigger_net::capture::gate::Gate;
use outrigger_rt::files::Existing;

/// Returns the configuration file for `run` without `--config`. If there is none of the user, and variables ask for it, the
/// machine is set up first.
///
/// # Errors
/// Those of `init` and `join`.
pub fn configuration_file(dir: Option<&Path>) -> Result<PathBuf, Failure> {
    let mut layout = Layout::find(dir);
    let is_set_up = layout.file().exists();
    if is_set_up && (layout == Layout::system() || !layout.state.join(SETTINGS).exists()) {
        return Ok(layout.file());
    }
    if given(kubernetes::KIND).is_some() {
        let pod = own_pod(layout)?;
        return pod.prepare().map(|()| pod.file());
    }
    let variable = |name| std::env::var(name).unwrap_or_default().trim().to_ascii_lowercase();
    let is_founder = match (&*variable("OUTRIGGER_INIT"), variable("OUTRIGGER_JOIN").is_empty()) {
        ("" | "false" | "0", true) => return Ok(layout.file()),
        ("" | "false" | "0", false) => false,
        ("true" | "1", true) => true,
        _ => {
            return Err(Failure::new(
                exit::USAGE,
                "set either OUTRIGGER_INIT=true or OUTRIGGER_JOIN=ADDRESS",
            ));
        }
    };
    if layout == Layout::system() {
        layout = Layout::container();
    }
    if is_founder {
        let args: InitArgs = from_variables(&layout)?;
        match is_set_up {
            true => rewrite(&saved(&layout, args.service.as_deref())?, &args.machine)?,
            false => drop(found(&args, Origin::Variables)?),
        }
    } else {
        let mut args: JoinArgs = from_variables(&layout)?;
        args.timeout.get_or_insert(PATIENCE);
        args.machine.is_starting = true;
        if is_set_up {
            let mut settings = saved(&layout, args.service.as_deref())?;
            args.add_given_servers(&mut settings)?;
            if args.token.is_of_task() {
                // That was only the start of its name.
                args.machine.node = None;
            }
            rewrite(&settings, &args.machine)?;
            rejoin_or_return(args, &read_configuration(&layout.file())?)?;
        } else {
            become_member(&args, Origin::Variables)?;
        }
    }
    Ok(layout.file())
}

/// Waits without a time limit until the agent of the node has redirected the connections of this pod. `options` are those of
/// `outrigger iptables apply`.
///
/// # Errors
/// If this is no pod, or at a signal.
pub fn wait_for_capture(dir: Option<&Path>, options: &str) -> Result<(), Failure> {
    let name = given("OUTRIGGER_POD").filter(|_| given(kubernetes::KIND).is_some());
    let name = name.ok_or_else(|| {
        Failure::new(exit::USAGE, "--ask-node is only for a sidecar that was injected into a pod")
    })?;
    own_pod(Layout::find(dir))?.wait_for_capture(&name, options)
}

/// Keeps the kubelet from starting the application of this pod in a new sandbox, until that has its rules and a ready sidecar.
/// Does not fail, because the kubelet would only kill the sidecar and go on. But it starts nothing while this hook runs.
pub fn hold_pod() {
    let gate = Gate::of_pod();
    while gate.shut_in_new_sandbox().is_err() {
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
}

/// Returns the configuration that this container would write at its first start, if it has the variables of a sidecar or a server
/// in Kubernetes. So `outrigger check` can try the settings of a pod before any pod depends on them.
///
/// # Errors
/// A variable is missing or invalid.
pub fn configuration_of_new_pod() -> Result<Option<String>, Failure> {
    if given(kubernetes::KIND).is_none() {
        return Ok(None);
    }
    own_pod(Layout::find(None)).map(|pod| Some(pod.draft()))
}

fn own_pod(layout: Layout) -> Result<Pod, Failure> {
    let layout = if layout == Layout::system() { Layout::container() } else { layout };
    let machine = Machine { is_starting: true, ..from_variables(&layout)? };
    Pod::new(machine, PodVolume(POD_VOLUME.into()), &given)
}

fn given(variable: &str) -> Option<String> {
    std::env::var(variable).ok().filter(|value| !value.is_empty())
}

/// Reads the options of a command from their variables.
fn from_variables<A: clap::Args>(layout: &Layout) -> Result<A, Failure> {
    // Compose turns a variable that is not set into an empty one.
    let is_empty =
        |arg: &clap::Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    let command = A::augment_args(clap::Command::new("outrigger"));
    let command = command.mut_args(|arg| if is_empty(&arg) { arg.env(None) } else { arg });
    let matches = command.try_get_matches_from([Path::new("outrigger"), Path::new("--dir"), &layout.state]);
    matches.and_then(|matches| A::from_arg_matches(&matches)).map_err(|error| {
        let text = error.to_string().lines().next().unwrap_or_default().to_owned();
        Failure { code: exit::USAGE, text }
            .with_hint("the value is from the OUTRIGGER_* variable of that option")
    })
}

/// The settings of the first start, which must be those of `service`.
pub(super) fn saved(layout: &Layout, service: Option<&str>) -> Result<Settings, Failure> {
    let path = layout.state.join(SETTINGS);
    let what = format!("cannot read {}", path.display());
    let file = std::fs::read(&path).map_err(context(&what))?;
    let settings: Settings = serde_json::from_slice(&file).map_err(context(&what))?;
    if service.is_some_and(|service| service != settings.service) {
        let error = format!("{} belongs to the service `{}`", layout.state.display(), settings.service);
        return Err(Failure::new(exit::CONFLICT, error)
            .with_hint("correct OUTRIGGER_SERVICE, or use an empty volume"));
    }
    Ok(settings)
}

fn rewrite(settings: &Settings, machine: &Machine) -> Result<(), Failure> {
    let settings =
        Settings { node: machine.node.clone().unwrap_or_else(|| settings.node.clone()), ..settings.clone() };
    let (layout, ip) = (machine.layout(), machine.advertised_ip(first_seed(&settings))?);
    let file = ConfigFile { settings: &settings, machine, layout: &layout, ip };
    // A full disk must not stop a start that changes nothing.
    if std::fs::read_to_string(layout.file()).is_ok_and(|text| text == file.text(Origin::Variables.heading()))
    {
        return Ok(());
    }
    write_configuration(&file, Origin::Variables, Existing::Replace)
}

/// Where a pod has its token and the roots.
const POD_VOLUME: &str = "/var/run/outrigger";
/// The servers may be starting at the same time.
const PATIENCE: Duration = Duration::from_secs(120);
