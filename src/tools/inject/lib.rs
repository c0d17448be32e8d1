//! `outrigger inject`: a filter that adds the sidecar to the workloads in Kubernetes manifests. stream.rs finds the
//! documents, workload.rs their pods, and pod.rs changes them.

mod handlers;
mod lenient;
mod node;
mod pod;
mod problems;
mod read;
mod stream;
#[cfg(test)]
mod tests;
mod workload;
mod write;

use std::path::{Path, PathBuf};

use self::pod::{Capture, Params};
use outrigger_console::{
    exit,
    failure::{Failure, context},
    input::{prompted_stdin, read_bounded, read_file_or_stdin},
    output::{note, print_text},
};
use outrigger_types::{decode_text, sanitise_char};

/// Add the sidecar to the workloads in Kubernetes manifests, and print them
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Reads YAML or JSON. Other documents, and pods with the label `outrigger.dev/inject: disabled`, stay\n\
                  as they are. A second run with the same options changes nothing. A run with other options updates\n\
                  the sidecar.\n\n\
                  Annotations of a pod:\n  \
                  outrigger.dev/skip-inbound, outrigger.dev/skip-outbound: ports that bypass the sidecar\n  \
                  outrigger.dev/mtls: `permissive` also accepts callers without a sidecar\n  \
                  outrigger.dev/settings: YAML that is merged over the configuration of its sidecar\n\n\
                  Exit codes: 0 success, 1 cannot read a file, 2 usage error, 3 a manifest is invalid or cannot be\n\
                  injected. After an error, standard output is empty.\n\n\
                  Example:\n  \
                  outrigger inject -f shop.yaml | kubectl apply -f -"
)]
pub struct InjectArgs {
    /// File with manifests, or `-` for standard input; can be repeated
    #[arg(short, long, value_name = "FILE", default_value = "-")]
    file: Vec<PathBuf>,
    /// Image of the sidecar
    #[arg(long, value_name = "IMAGE", default_value = "outrigger:latest", value_parser = word)]
    image: String,
    /// When nodes pull that image
    #[arg(long, value_name = "POLICY", default_value = "IfNotPresent", value_parser = ["IfNotPresent", "Always", "Never"])]
    image_pull_policy: String,
    /// Namespace in which the chart is installed
    #[arg(long, value_name = "NAMESPACE", default_value = "outrigger", value_parser = word)]
    servers_namespace: String,
    /// Address of the servers. Default: outrigger.NAMESPACE.svc
    #[arg(long, value_name = "ADDRESS", conflicts_with = "servers_namespace", value_parser = word)]
    join: Option<String>,
    /// Keys of the configuration for each sidecar, like `sidecar.settings` of the chart
    #[arg(long, value_name = "YAML")]
    settings: Option<String>,
    /// Redirect no connections, and set `http_proxy` instead; for namespaces that forbid NET_ADMIN
    #[arg(long)]
    without_capture: bool,
}

/// Runs the command.
///
/// # Errors
/// With all problems of the first file that has any.
pub fn inject(args: &InjectArgs) -> Result<(), Failure> {
    let (mut documents, mut pods) = (Vec::new(), 0);
    for file in &args.file {
        let name = if file == Path::new("-") { "standard input".into() } else { file.to_string_lossy() };
        let filtered =
            args.filter(&name, &read_input(file).map_err(context(format!("cannot read {name}")))?)?;
        documents.extend(filtered.documents);
        pods += filtered.pods;
    }
    if pods == 0 {
        note("warning: the input has no workload");
    }
    print_text(&if args.file.len() == 1 { documents.concat() } else { stream::join(&documents) });
    Ok(())
}

/// The result for one file.
#[derive(Debug)]
pub struct Filtered {
    /// Each with its separator, if it had one.
    pub documents: Vec<String>,
    /// The number of pods and templates of pods, changed or not.
    pub pods: usize,
}

impl InjectArgs {
    /// Injects the `content` of the file `name`.
    ///
    /// # Errors
    /// With the cause and a remedy for each problem.
    pub fn filter(&self, name: &str, content: &[u8]) -> Result<Filtered, Failure> {
        let invalid = |error: String| Failure::new(exit::INVALID, format!("{name}: {error}"));
        let text =
            decode_text(content).map_err(|error| invalid(error.to_string()).with_hint("save it as UTF-8"))?;
        let params = Params {
            image: &self.image,
            pull_policy: &self.image_pull_policy,
            join: self.join.clone().unwrap_or_else(|| format!("outrigger.{}.svc", self.servers_namespace)),
            capture: if self.without_capture { Capture::Off } else { Capture::On },
            settings: self.settings.as_deref().unwrap_or_default(),
            added: read::yaml(ADDED).map_err(|error| Failure::failed(error.message))?,
        };
        let (mut filtered, mut errors) = (Filtered { documents: Vec::new(), pods: 0 }, Vec::new());
        for document in stream::split(&text) {
            let mut fail = |line: usize, error: &str| {
                let line = format!("error: {name}:{}: {error}", document.line + line);
                errors.push(line.chars().map(sanitise_char).collect::<String>());
            };
            match document.root() {
                Ok(original) => {
                    let (mut root, mut problems) = (original.clone(), Vec::new());
                    filtered.pods += workload::inject(&mut root, &params, &mut problems);
                    problems.iter().for_each(|problem| fail(document.header().lines().count(), problem));
                    match (root == original)
                        .then(|| document.text.to_owned())
                        .or_else(|| document.rewrite(&root))
                    {
                        Some(text) => filtered.documents.push(text),
                        None => fail(
                            0,
                            "this document would change its meaning: quote its unusual keys and values",
                        ),
                    }
                }
                // kubectl accepts some text that is not YAML.
                Err(_) if document.kind().is_some_and(|kind| !workload::may_have_pods(kind)) => {
                    filtered.documents.push(document.text.to_owned());
                }
                Err(error) => fail(error.line.saturating_sub(1), &format!("invalid YAML: {}", error.message)),
            }
        }
        if errors.is_empty() {
            Ok(filtered)
        } else {
            Err(Failure { code: exit::INVALID, text: errors.join("\n") })
        }
    }
}

fn read_input(file: &Path) -> std::io::Result<Vec<u8>> {
    let content = if file == Path::new("-") {
        read_bounded(prompted_stdin("reading manifests from standard input; -f names a file"), MAX_BYTES + 1)?
    } else {
        read_file_or_stdin(file, MAX_BYTES + 1)?
    };
    if content.len() as u64 > MAX_BYTES {
        Err(std::io::Error::other("it is longer than 64 MiB"))
    } else {
        Ok(content)
    }
}

fn word(text: &str) -> Result<String, &'static str> {
    let is_word = !text.is_empty() && text.chars().all(|c| c.is_ascii_graphic());
    is_word.then(|| text.to_owned()).ok_or("expected a name without spaces")
}

/// The containers and volumes, shared with the admission policy.
const ADDED: &str = include_str!("../../../deploy/helm/outrigger/sidecar.yaml");
/// Charts with many resource definitions render to a tenth of this.
const MAX_BYTES: u64 = 64 << 20;
