//! Changes single keys of a shared entry, and keeps the others. Does not check what the keys mean.

use serde_json::{Map, Value};

use super::{Record, document::json};
use crate::{report::Report, yaml};

impl Record {
    /// Returns the record with `value`, which is YAML, at `path`, such as `retry.attempts`. Comments are lost.
    ///
    /// # Errors
    /// Why the record or the value cannot be read.
    pub fn with_value(&self, path: &str, value: &str) -> Result<Self, String> {
        let mut report = Report::default();
        let node = yaml::read(value, &mut report).filter(|_| !report.failed());
        let value = json(&node.ok_or_else(|| format!("the value of `{path}` is not valid YAML"))?);
        let mut root = Value::Object(self.mapping()?);
        let mut slot = &mut root;
        for key in path.split('.') {
            // Such as `circuit_breaker: none`, which gets settings again.
            if !slot.is_object() {
                *slot = Value::Object(Map::new());
            }
            slot = &mut slot[key];
        }
        *slot = value;
        Ok(self.with_content(&root))
    }

    /// Returns the record without the key at `path`, and without the mappings that this leaves empty; `None` if it does not
    /// have the key. Comments are lost.
    ///
    /// # Errors
    /// Why the record cannot be read.
    pub fn without_value(&self, path: &str) -> Result<Option<Self>, String> {
        let mut root = self.mapping()?;
        Ok(remove(&mut root, path).map(|()| self.with_content(&root.into())))
    }

    fn mapping(&self) -> Result<Map<String, Value>, String> {
        match self.to_json() {
            Some(Value::Object(keys)) => Ok(keys),
            _ => Err(format!(
                "`{}` is not a mapping in valid YAML, so it can only be replaced as a whole",
                self.key()
            )),
        }
    }

    fn with_content(&self, content: &Value) -> Self {
        let text = yaml::write(content).unwrap_or_else(|| content.to_string());
        Self::new(self.kind, self.name.clone(), text.into())
    }
}

fn remove(keys: &mut Map<String, Value>, path: &str) -> Option<()> {
    let Some((first, rest)) = path.split_once('.') else { return keys.remove(path).map(drop) };
    let inner = keys.get_mut(first)?.as_object_mut()?;
    remove(inner, rest)?;
    if inner.is_empty() {
        keys.remove(first);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn policy(text: &'static str) -> Record {
        Record::from_key("policies/pay", text.into()).unwrap()
    }

    #[test]
    fn setting_a_key_keeps_all_others() {
        let before = policy("{ slow_start: 5s, retry: { attempts: 1 }, circuit_breaker: none }");
        let changes = [
            ("timeout", "1s"),
            ("retry.retry_on", "[reset, 503]"),
            ("circuit_breaker.consecutive_errors", "3"),
        ];
        let after =
            changes.iter().fold(before, |record, (path, value)| record.with_value(path, value).unwrap());
        let expected = json!({
            "slow_start": "5s", "timeout": "1s", "retry": { "attempts": 1, "retry_on": ["reset", 503] },
            "circuit_breaker": { "consecutive_errors": 3 },
        });
        assert_eq!(after.to_json(), Some(expected));
    }

    #[test]
    fn removing_the_last_key_of_a_mapping_removes_the_mapping() {
        let before = policy("{ timeout: 1s, retry: { attempts: 1 } }");
        assert_eq!(before.without_value("retry.attempts").unwrap().unwrap().keys(), ["timeout"]);
        assert_eq!(before.without_value("retry.hedge"), Ok(None));
        assert_eq!(before.without_value("timeout.x"), Ok(None));
    }

    #[test]
    fn what_cannot_be_read_is_not_overwritten() {
        assert!(policy("timeout: [").with_value("timeout", "1s").is_err());
        assert!(policy("{}").with_value("retry", "{ attempts: 1").is_err());
    }
}
