//! The variable `OUTRIGGER_SETTINGS`: YAML that is merged over the file. Its text counts as if it followed that of the file,
//! so that each position in the merged tree says where the value was written.

use super::{
    Environment, Findings, codes,
    report::{Finding, Report, error},
    span::{Lines, Span},
    tree::{Content, Entry, Kind, Node},
    yaml,
};

/// Name of the variable.
pub const SETTINGS_VARIABLE: &str = "OUTRIGGER_SETTINGS";

/// The text of the variable. The annotation `outrigger.dev/mtls` of a pod comes last, so that settings for all sidecars cannot
/// open a pod that asks for `strict`.
pub(super) fn text_in(environment: &dyn Environment) -> Option<String> {
    let settings = environment.variable(SETTINGS_VARIABLE)?;
    let is_pod = environment.variable("OUTRIGGER_KUBERNETES").as_deref() == Some("pod");
    Some(match environment.variable("OUTRIGGER_MTLS").as_deref() {
        Some(mode @ ("strict" | "permissive")) if is_pod => {
            format!("{settings}\n---\nmtls: {{ mode: {mode} }}")
        }
        _ => settings,
    })
}

/// The texts that a configuration is read from.
#[derive(Clone, Debug)]
pub(super) struct Sources {
    file: String,
    text: String,
    settings: Option<Settings>,
}

/// The variable, with the trees of both texts before they were merged.
#[derive(Clone, Debug)]
struct Settings {
    text: String,
    /// The entries of all its documents, with positions in `text`.
    root: Node,
    file_root: Node,
}

impl Sources {
    /// Merges `settings` over `root`, the tree of the `text` of `file`.
    ///
    /// # Errors
    /// If the variable is no YAML mapping, or changes what is fixed in a pod.
    pub(super) fn merge(
        (file, text): (&str, &str),
        root: &mut Node,
        settings: Option<String>,
    ) -> Result<Self, Findings> {
        let mut sources = Self { file: file.to_owned(), text: text.to_owned(), settings: None };
        // A file that is no mapping has an error of its own, which the variable must not hide.
        let Some(text) = settings.filter(|_| matches!(root.content, Content::Map(_))) else {
            return Ok(sources);
        };
        let mut report = Report::default();
        let documents = documents(&text, &mut report);
        if ["mtls", "ca", "pod_volume"].into_iter().try_fold(&*root, Node::get).is_some() {
            documents.iter().for_each(|document| check_pod(document, &mut report));
        }
        if report.failed() {
            return Err(Findings::new(SETTINGS_VARIABLE, &text, None, report));
        }
        if documents.is_empty() {
            return Ok(sources);
        }
        let file_root = root.clone();
        documents.iter().for_each(|document| merge(root, document.shifted(sources.settings_start())));
        // Findings about the configuration as a whole stay with the file.
        root.span = file_root.span;
        let entries = documents.iter().flat_map(Node::entries).cloned().collect();
        let all = Node { span: Span::default(), content: Content::Map(entries) };
        sources.settings = Some(Settings { text, root: all, file_root });
        Ok(sources)
    }

    /// The position after both texts.
    pub(super) fn end(&self) -> usize {
        self.settings.as_ref().map_or(self.text.len(), |settings| self.settings_start() + settings.text.len())
    }

    /// The name of the text that `span` is in, and its line there.
    pub(super) fn line_of(&self, span: Span) -> (&str, usize) {
        let (name, text, offset) = match (&self.settings, span.start.checked_sub(self.settings_start())) {
            (Some(settings), Some(offset)) => (SETTINGS_VARIABLE, &settings.text, offset),
            _ => (&*self.file, &self.text, span.start),
        };
        (name, Lines::of(text).position(offset).line)
    }

    /// Places each finding about the merged tree `root` in its own text.
    pub(super) fn findings(&self, root: &Node, report: Report) -> Findings {
        let Some(settings) = &self.settings else {
            return Findings::new(&self.file, &self.text, Some(root), report);
        };
        let (findings, dropped) = Findings::redacted(Some(root), report);
        let (of_settings, of_file): (Vec<_>, Vec<_>) = findings
            .into_iter()
            .map(|one| self.prefer_settings(one))
            .partition(|one| self.is_in_settings(one.span));
        let local = |findings: Vec<Finding>| findings.into_iter().map(|one| self.localize(one)).collect();
        let of_settings = Findings::placed(
            SETTINGS_VARIABLE,
            &settings.text,
            Some(&settings.root),
            (local(of_settings), 0),
        );
        Findings::placed(&self.file, &self.text, Some(&settings.file_root), (local(of_file), dropped))
            .with_settings(of_settings)
    }

    fn settings_start(&self) -> usize {
        self.text.len() + 1
    }

    fn is_in_settings(&self, span: Span) -> bool {
        span.start >= self.settings_start()
    }

    /// Moves a conflict between both texts to the variable, where it can be solved.
    fn prefer_settings(&self, mut finding: Finding) -> Finding {
        if self.is_in_settings(finding.span) {
            return finding;
        }
        let Some((span, label)) = finding.secondary.iter_mut().find(|(span, _)| self.is_in_settings(*span))
        else {
            return finding
                .note(format!("{SETTINGS_VARIABLE} is merged over this file, and can change this value"));
        };
        std::mem::swap(span, &mut finding.span);
        let other = finding.label.take().unwrap_or_else(|| "conflicts with".to_owned());
        finding.label = Some(std::mem::replace(label, other));
        finding
    }

    /// Converts a finding to positions in its own text; positions in the other text become notes.
    fn localize(&self, mut finding: Finding) -> Finding {
        let is_in_settings = self.is_in_settings(finding.span);
        let start = if is_in_settings { self.settings_start() } else { 0 };
        let local = |span: Span| Span::new(span.start - start, span.end - start);
        finding.span = local(finding.span);
        for (span, label) in std::mem::take(&mut finding.secondary) {
            if self.is_in_settings(span) == is_in_settings {
                finding.secondary.push((local(span), label));
            } else {
                let (name, line) = self.line_of(span);
                finding.notes.push(format!("{label}: {name}:{line}"));
            }
        }
        finding
    }
}

/// Reads the mappings between the lines `---`, with positions in `text`.
fn documents(text: &str, report: &mut Report) -> Vec<Node> {
    // Blanks in place of the earlier documents keep all positions and line numbers.
    let (mut found, mut blanks) = (Vec::new(), String::new());
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let is_separator = |line: &&str| line.trim_end() == "---";
    for part in lines.split_inclusive(is_separator) {
        let body = part.iter().copied().filter(|line| !is_separator(line));
        if body.clone().any(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#')) {
            let Some(node) = yaml::read(&(blanks.clone() + &body.collect::<String>()), report) else { break };
            if !matches!(node.content, Content::Map(_)) {
                error(codes::WRONG_TYPE, node.span, "the variable holds keys of the configuration in YAML")
                    .label(format!("found {}", node.type_name()))
                    .help("write it as `service: { tags: { zone: a } }`")
                    .add_to(report);
            }
            found.push(node);
        }
        blanks.extend(part.concat().bytes().map(|byte| if byte == b'\n' { '\n' } else { ' ' }));
    }
    found
}

/// Mappings are merged key by key, `null` removes a key, and any other value replaces the old one (RFC 7386).
fn merge(base: &mut Node, patch: Node) {
    let Content::Map(changes) = patch.content else {
        *base = patch;
        return;
    };
    // A missing key can only be added in the variable.
    base.span = patch.span;
    let mut entries = match std::mem::replace(&mut base.content, Content::Map(Vec::new())) {
        Content::Map(entries) => entries,
        Content::Scalar(_) | Content::List(_) => Vec::new(),
    };
    for Entry { key, key_span, value } in changes {
        // An empty value is more likely a mistake in the indentation.
        if value.scalar().is_some_and(|scalar| scalar.kind == Kind::Null && scalar.text == "null") {
            entries.retain(|entry| entry.key != key);
            continue;
        }
        let at = entries.iter().position(|entry| entry.key == key).unwrap_or_else(|| {
            entries.push(Entry {
                key,
                key_span,
                value: Node { span: key_span, content: Content::Map(Vec::new()) },
            });
            entries.len() - 1
        });
        entries[at].key_span = key_span;
        merge(&mut entries[at].value, value);
    }
    base.content = Content::Map(entries);
}

/// Reports the keys of [`FIXED_IN_PODS`] that `document` sets, replaces or removes.
fn check_pod(document: &Node, report: &mut Report) {
    for path in FIXED_IN_PODS {
        let (mut node, mut keys) = (document, path.split('.').peekable());
        while let Some(entry) = keys.next().and_then(|key| node.entry(key)) {
            node = &entry.value;
            let is_replaced = keys.peek().is_none() || !matches!(node.content, Content::Map(_));
            if is_replaced && !report.has_error_at(entry.key_span) {
                error(codes::FIXED_IN_POD, entry.key_span, format!("a pod cannot change `{path}`"))
                    .label("set by the mesh")
                    .help("remove this key")
                    .add_to(report);
            }
        }
    }
}

/// The identity and the role of a pod, which other members would not accept from it, and the addresses that its firewall
/// rules, probes and hooks rely on.
const FIXED_IN_PODS: [&str; 25] = [
    "service.name",
    "kubernetes",
    "mesh.node",
    "mesh.namespace",
    "mesh.bind",
    "mesh.advertise",
    "mesh.advertise_endpoint",
    "mesh.gossip_key",
    "store.mode",
    "store.bind",
    "store.advertise",
    "mtls.trust_domain",
    "mtls.ca.mode",
    "mtls.ca.node",
    "mtls.ca.authority",
    "mtls.ca.servers",
    "mtls.ca.pod_volume",
    "mtls.ca.dir",
    "admin.address",
    "admin.metrics_address",
    "admin.operator_token",
    "listeners.transparent",
    "listeners.inbound.address",
    "listeners.outbound.address",
    "listeners.outbound.enabled",
];

#[cfg(test)]
mod tests;
