//! `outrigger inject`: a filter that adds the sidecar to the workloads in Kubernetes manifests. stream.rs finds the
//! documents, workload.rs their pods, and pod.rs changes them.

mod handlers;
mod lenient;
mod neighbours;
mod node;
mod pod;
mod ports;
mod problems;
mod read;
mod resources;
mod stream;
#[cfg(test)]
mod tests;
mod workload;
mod write;

use std::path::{Path, PathBuf};

use self::{
    neighbours::Neighbours, pod::Params, ports::Capture, read::SyntaxError, stream::Document,
    workload::Remarks,
};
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
                  the sidecar. A workload that cannot have a sidecar is skipped with a warning.\n\n\
                  Annotations of a pod:\n  \
                  outrigger.dev/skip-inbound, outrigger.dev/skip-outbound: ports that bypass the sidecar\n  \
                  outrigger.dev/mtls: `permissive` also accepts callers without a sidecar\n  \
                  outrigger.dev/preserve-source: `true` lets the application see the addresses of its callers\n  \
                  outrigger.dev/resources: those of the sidecar, such as `requests.cpu=50m,limits.memory=256Mi`\n  \
                  outrigger.dev/settings: YAML that is merged over the configuration of its sidecar\n\n\
                  Exit codes: 0 success, 1 cannot read a file, 2 usage error, 3 invalid YAML, or a warning with\n\
                  --strict. After an error, standard output is empty.\n\n\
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
    /// Let the agent of the node redirect the connections, so that the pod needs no privileges. Needs `nodeAgent.enabled` in the chart
    #[arg(long, conflicts_with = "without_capture")]
    node_agent: bool,
    /// Redirect no connections, and set `http_proxy` instead; for namespaces that forbid NET_ADMIN, without an agent
    #[arg(long)]
    without_capture: bool,
    /// Fail if a workload is skipped or has an invalid annotation
    #[arg(long)]
    strict: bool,
}

/// Runs the command.
///
/// # Errors
/// With all problems of the first file that has any.
pub fn inject(args: &InjectArgs) -> Result<(), Failure> {
    let (mut documents, mut found) = (Vec::new(), 0);
    for file in &args.file {
        let name = if file == Path::new("-") { "standard input".into() } else { file.to_string_lossy() };
        let filtered =
            args.filter(&name, &read_input(file).map_err(context(format!("cannot read {name}")))?)?;
        filtered.warnings.iter().chain(&filtered.advice).for_each(note);
        documents.extend(filtered.documents);
        found += filtered.pods + filtered.warnings.len();
    }
    if found == 0 {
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
    /// A line for each reason why a workload was skipped or may not start.
    pub warnings: Vec<String>,
    /// A line for each conflict with another object of the file. `--strict` does not make these errors.
    pub advice: Vec<String>,
}

impl InjectArgs {
    /// Injects the `content` of the file `name`.
    ///
    /// # Errors
    /// With each document that is no YAML, and with `--strict` each warning.
    pub fn filter(&self, name: &str, content: &[u8]) -> Result<Filtered, Failure> {
        let invalid = |error: String| Failure::new(exit::INVALID, format!("{name}: {error}"));
        let text =
            decode_text(content).map_err(|error| invalid(error.to_string()).with_hint("save it as UTF-8"))?;
        let documents = stream::split(&text).ok_or_else(|| too_much(name))?;
        let params = Params {
            image: &self.image,
            pull_policy: &self.image_pull_policy,
            join: self.join.clone().unwrap_or_else(|| format!("outrigger.{}.svc", self.servers_namespace)),
            capture: match (self.without_capture, self.node_agent) {
                (true, _) => Capture::Off,
                (false, true) => Capture::NodeAgent,
                (false, false) => Capture::InitContainer,
            },
            settings: self.settings.as_deref().unwrap_or_default(),
            added: read::yaml(ADDED).map_err(|error| Failure::failed(error.message))?,
            neighbours: Neighbours::among(&documents),
        };
        let mut filtered =
            Filtered { documents: Vec::new(), pods: 0, warnings: Vec::new(), advice: Vec::new() };
        let (mut errors, mut bytes) = (Vec::new(), 0);
        for document in documents {
            let located = |level: &str, line: usize, text: &str| -> String {
                format!("{level}: {name}:{}: {text}", document.line + line)
                    .chars()
                    .map(sanitise_char)
                    .collect()
            };
            match filter_document(&document, &params) {
                Ok(Outcome { text, pods, remarks: Remarks { warnings, advice } }) => {
                    let (list, level) = if self.strict {
                        (&mut errors, "error")
                    } else {
                        (&mut filtered.warnings, "warning")
                    };
                    let line = document.header().lines().count();
                    list.extend(warnings.iter().map(|warning| located(level, line, warning)));
                    filtered.advice.extend(advice.iter().map(|text| located("warning", line, text)));
                    filtered.pods += pods;
                    bytes += text.len() + warnings.iter().chain(&advice).map(String::len).sum::<usize>();
                    filtered.documents.push(text);
                }
                Err(error) => errors.push(located(
                    "error",
                    error.line.saturating_sub(1),
                    &format!("invalid YAML: {}", error.message),
                )),
            }
            if filtered.pods > workload::MAX_PODS || bytes as u64 > 2 * MAX_BYTES {
                return Err(too_much(name));
            }
        }
        if errors.is_empty() {
            Ok(filtered)
        } else {
            Err(Failure { code: exit::INVALID, text: errors.join("\n") })
        }
    }
}

/// The result for one document.
struct Outcome {
    text: String,
    pods: usize,
    remarks: Remarks,
}

fn filter_document(document: &Document<'_>, params: &Params<'_>) -> Result<Outcome, SyntaxError> {
    let unchanged = |warning: Option<&str>| Outcome {
        text: document.text.to_owned(),
        pods: 0,
        remarks: Remarks {
            warnings: warning.into_iter().map(|why| format!("this document is skipped: {why}")).collect(),
            advice: Vec::new(),
        },
    };
    let has_no_pods = || document.kind().is_some_and(|kind| !workload::may_have_pods(kind));
    if document.is_too_large() {
        return Ok(unchanged((!has_no_pods()).then_some("it is too large: split it into several")));
    }
    let original = match document.root() {
        Ok(original) => original,
        // kubectl accepts some text that is not YAML.
        Err(_) if has_no_pods() => return Ok(unchanged(None)),
        Err(error) => return Err(error),
    };
    let (mut root, mut remarks) = (original.clone(), Remarks::default());
    let pods = workload::inject(&mut root, params, &mut remarks);
    let is_same = root == original;
    drop(original);
    let Some(mut text) = (if is_same { Some(document.text.to_owned()) } else { document.rewrite(&root) })
    else {
        let why = "it would become too large, or change its meaning: split it, or quote its unusual keys and values";
        return Ok(Outcome { pods, ..unchanged(Some(why)) });
    };
    // Helm hides the standard error of a post-renderer, but it keeps these.
    document.add_comments(&mut text, &remarks.warnings);
    document.add_comments(&mut text, &remarks.advice);
    Ok(Outcome { text, pods, remarks })
}

fn too_much(name: &str) -> Failure {
    let (documents, pods) = (stream::MAX_DOCUMENTS, workload::MAX_PODS);
    let error = format!(
        "{name}: it has more than {documents} documents or {pods} workloads, or the result is too long"
    );
    Failure::new(exit::INVALID, error).with_hint("split it, and run the command for each part")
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
