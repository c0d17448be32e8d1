//! Formats and parses documents with shared records, in one normalized format.

use serde_json::{Map, Value, json};

use super::{Record, RecordKind, field_of, only::ONLY, record, source_map::SourceMap, tree_edit::text_entry};
use crate::{
    Findings,
    report::Report,
    tree::{Content, Entry, Kind, Node, Scalar},
    yaml,
};

/// Formats records as YAML: kind, name, entry. Records that are not valid YAML are formatted as text.
pub fn shared_yaml(records: &[Record]) -> String {
    let kinds = RecordKind::IN_DOCUMENTS.into_iter().filter_map(|kind| {
        let of_kind = records.iter().filter(|record| record.kind == kind);
        let named: Map<String, Value> = of_kind.map(|one| (one.name.to_string(), entry(one))).collect();
        let kind = kind.section();
        (!named.is_empty()).then(|| yaml::write(&json!({ kind: named }))).flatten()
    });
    kinds.collect()
}

impl Record {
    /// Returns the `name` in the text of an entry; findings refer to it as `file`.
    ///
    /// # Errors
    /// The findings, if the text is not valid YAML.
    pub fn parse_name(file: &str, text: &str) -> Result<Option<String>, Findings> {
        let mut report = Report::default();
        match yaml::read(text, &mut report) {
            Some(node) => Ok(field_of(&node, record::NAME)),
            None => Err(Findings::new(file, text, None, report)),
        }
    }
}

impl Record {
    /// Returns each value with the path of its key, such as `match.path_prefix` and `/new`, in the order of the text.
    /// `None` unless the text is a valid mapping.
    pub fn values_by_path(&self) -> Option<Vec<(String, String)>> {
        let (node, mut values) =
            (self.temporary_node().filter(|node| !node.entries().is_empty())?, Vec::new());
        flatten(&node, "", &mut values);
        Some(values)
    }

    /// Returns the text as JSON; `None` if it is not valid YAML.
    pub fn to_json(&self) -> Option<Value> {
        self.temporary_node().as_deref().map(json)
    }

    /// Returns the record with `text` as the value of `key`; the same record unless it is a valid mapping.
    #[must_use]
    pub fn with_field(&self, key: &str, text: &str) -> Self {
        let Some(Node { span, content: Content::Map(entries) }) = self.node() else { return self.clone() };
        let others = entries.iter().filter(|entry| entry.key != key).cloned();
        let content = Content::Map(others.chain([text_entry(key, text, *span)]).collect());
        let entry = Entry { key: String::new(), key_span: *span, value: Node { span: *span, content } };
        Self::new(self.kind, self.name.clone(), SourceMap::write(&entry).0.into())
    }

    /// Returns the sidecars that the record is limited to; `None` if it is for all sidecars, or invalid.
    pub fn only(&self) -> Option<Value> {
        // A list of all routes should not parse each of them. A key may also be written with escapes.
        let text = std::str::from_utf8(&self.text).ok()?;
        if self.kind == RecordKind::Route
            && !text.contains(ONLY)
            && !["\\u", "\\U", "\\x"].iter().any(|one| text.contains(one))
        {
            return None;
        }
        Some(json(self.temporary_node()?.get(ONLY)?))
    }

    /// Returns whether both records have the same meaning, regardless of their formatting. A record with errors, such
    /// as a duplicate key, only equals a record with the same text.
    pub fn has_same_content(&self, other: &Self) -> bool {
        let normalized = |record: &Self| {
            let mut value = record.to_json()?;
            if let Value::Object(members) = &mut value
                && members.get(record::NAME).and_then(Value::as_str) == Some(&*record.name)
            {
                members.remove(record::NAME);
            }
            Some(value)
        };
        self.text == other.text || normalized(self).is_some_and(|one| normalized(other) == Some(one))
    }
}

/// Reads the rules about callers in a text: one rule, a list, or the `rules` of a configuration. Rules without a name
/// are called `new-1` and so on.
///
/// # Errors
/// If there are no rules, or if the text is not valid YAML.
pub fn parse_rules(text: &str) -> Result<Vec<Record>, String> {
    let mut report = Report::default();
    let Some(node) = yaml::read(text, &mut report) else {
        let findings = Findings::new("", text, None, report);
        let first = findings.items().first();
        return Err(first.map_or_else(
            || "not valid YAML".to_owned(),
            |item| format!("line {}, column {}: {}", item.line, item.column, item.message),
        ));
    };
    let mut document = json(&node);
    for section in ["intentions", "rules"] {
        if document[section].is_object() || document[section].is_array() {
            document = document[section].take();
        }
    }
    let rules = match document {
        Value::Array(rules) => rules,
        rule @ Value::Object(_) => vec![rule],
        _ => Vec::new(),
    };
    if rules.is_empty() {
        return Err("no rules found".to_owned());
    }
    let record = |(number, rule): (usize, Value)| {
        let name = rule["name"].as_str().map_or_else(|| format!("new-{number}"), str::to_owned);
        Record::new(RecordKind::Intention, name.into(), rule.to_string().into())
    };
    Ok((1..).zip(rules).map(record).collect())
}

fn flatten(node: &Node, path: &str, values: &mut Vec<(String, String)>) {
    let shown = |node: &Node| {
        let value = json(node);
        // Quotes only where YAML needs them, so that `7` and `'7'` differ.
        let plain = yaml::write(&value).filter(|text| text.trim_end().lines().count() == 1);
        plain.map_or_else(|| value.to_string(), |text| text.trim_end().to_owned())
    };
    match &node.content {
        Content::Map(entries) if !entries.is_empty() => {
            let dot = if path.is_empty() { "" } else { "." };
            entries
                .iter()
                .for_each(|entry| flatten(&entry.value, &format!("{path}{dot}{}", entry.key), values));
        }
        Content::List(items) if items.iter().any(|item| item.scalar().is_none()) => {
            items.iter().enumerate().for_each(|(at, item)| flatten(item, &format!("{path}[{at}]"), values));
        }
        Content::List(items) => {
            let items: Vec<String> = items.iter().map(shown).collect();
            values.push((path.to_owned(), format!("[{}]", items.join(", "))));
        }
        Content::Map(_) | Content::Scalar(_) => values.push((path.to_owned(), shown(node))),
    }
}

fn entry(record: &Record) -> Value {
    let text = String::from_utf8_lossy(&record.text);
    match yaml::read(&text, &mut Report::default()) {
        Some(node) => json(&node),
        None => text.into(),
    }
}

pub(super) fn json(node: &Node) -> Value {
    match &node.content {
        Content::Scalar(Scalar { text, kind, .. }) => match kind {
            Kind::Null => Value::Null,
            Kind::Bool(flag) => (*flag).into(),
            Kind::Unsigned(number) => (*number).into(),
            // JSON has no infinity, and `null` would mean a missing value.
            Kind::Number(number) if !number.is_finite() => text.as_str().into(),
            Kind::Number(number) => (*number).into(),
            Kind::Text => text.as_str().into(),
        },
        Content::List(items) => items.iter().map(json).collect(),
        Content::Map(entries) => {
            entries.iter().map(|entry| (entry.key.clone(), json(&entry.value))).collect::<Map<_, _>>().into()
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Document, parse_document};

    #[test]
    fn rules_are_found_in_every_file_that_has_some() {
        let names = |text: &str| {
            parse_rules(text).map(|rules| rules.iter().map(|rule| rule.name.to_string()).collect::<Vec<_>>())
        };
        let rule = "{ source: web, action: deny }";
        for text in [
            rule,
            &format!("- {rule}"),
            &format!("rules: [{rule}]"),
            &format!("intentions: {{ rules: [{rule}] }}"),
        ] {
            assert_eq!(names(text), Ok(vec!["new-1".to_owned()]), "{text}");
        }
        assert_eq!(names("name: a\nsource: web\naction: deny\n"), Ok(vec!["a".to_owned()]));
        assert!(names("").is_err() && names("[]").is_err());
        let torn = names("source: web\naction: [deny\n").unwrap_err();
        assert!(torn.starts_with("line "), "{torn}");
    }

    #[test]
    fn a_document_is_parsed_into_records_and_round_trips() {
        let text = "routes:\n  a: { service: api }\n  b/c:\n    service: '7'\npolicies: { api: { slow_start: 1s } }\n";
        let Document { records, rollout } = parse_document("all.yaml", text).unwrap();
        assert!(rollout.is_null());
        let keys: Vec<String> = records.iter().map(Record::key).collect();
        assert_eq!(keys, ["policies/api", "routes/a", "routes/b/c"]);
        let again = parse_document("again", &shared_yaml(&records)).unwrap().records;
        assert_eq!(again.len(), records.len());
        assert!(records.iter().zip(&again).all(|(one, other)| one.has_same_content(other)), "{again:?}");
        let rollout = |text: &str| parse_document("all.yaml", text).unwrap().rollout;
        assert_eq!(rollout("rollout: { rings: [1, 5%] }"), json!({ "rings": [1, "5%"] }));
        assert_eq!(rollout("rollout:\nroutes: {}"), json!({}));
        for (wrong, why) in [
            ("routs: {}", "unknown section `routs`"),
            ("routes: [{ name: a }]", "needs entries by name"),
            ("canaries: { shop: { to: shop-v2, percent: 5 } }", "unknown section `canaries`"),
            ("5", "expected `routes`"),
            ("routes: {", "all.yaml:1"),
            ("routes:\n  a: { service: api }\n  a: { service: shop }\n", "duplicate key `a`"),
        ] {
            let error = parse_document("all.yaml", wrong).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn entry_content_is_compared_regardless_of_formatting() {
        let of =
            |text: &'static str| Record::from_key("routes/a", Bytes::from_static(text.as_bytes())).unwrap();
        assert!(of("# mine\nname: a\nservice: api\n").has_same_content(&of("{\"service\": \"api\"}")));
        assert!(of("{ priority: 1, service: api }").has_same_content(&of("{ service: api, priority: 1 }")));
        for (one, other) in [
            ("service: api", "service: api-2"),
            ("service: '7'", "service: 7"),
            ("{ service: api, methods: [GET, POST] }", "{ service: api, methods: [POST, GET] }"),
            ("{ service: api, priority: .inf }", "{ service: api, priority: null }"),
            // All sidecars reject the first of each pair.
            ("{ name: b, service: api }", "service: api"),
            ("{ service: api-2, service: api }", "service: api"),
            ("'service: [api'", "service: [api"),
        ] {
            assert!(!of(one).has_same_content(&of(other)) && of(one).has_same_content(&of(one)), "{one}");
        }
    }

    #[test]
    fn records_in_any_format_are_rendered_as_one_yaml_document() {
        let records = [
            ("intentions/a", "{\"source\": \"web\", \"action\": \"allow\"}"),
            ("routes/b", "# one\nservice: \"7\"\ntimeout: 1s\nretry: { attempts: 2 }\n"),
            ("routes/a", "{ methods: [GET, no] }"),
            ("routes/torn", "service: [api"),
            ("policies/api", "slow_start: 1s"),
            ("canaries/api", "{ to: api-v2, percent: 5 }"),
        ]
        .map(|(key, text)| Record::from_key(key, Bytes::from_static(text.as_bytes())).unwrap());
        assert_eq!(
            shared_yaml(&records),
            "routes:\n  a:\n    methods:\n    - GET\n    - no\n  b:\n    retry:\n      attempts: 2\n    service: '7'\n    \
             timeout: 1s\n  torn: 'service: [api'\nintentions:\n  a:\n    action: allow\n    source: web\npolicies:\n  api:\n    slow_start: 1s\n"
        );
    }
}
