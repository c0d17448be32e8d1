//! The declaration of keys. [`keys!`] makes a [`Table`] for the params type that a mapping fills in. The known keys of
//! the mapping, reading it and showing it all follow from this table.

use serde_json::{Map, Value};

use super::{codec::Codec, fields::Fields, report::Report, schema::Section, tree::Node};

/// The keys of a mapping that fills in `P`.
pub(super) struct Table<P: 'static> {
    pub(super) section: &'static Section,
    pub(super) keys: &'static [Key<P>],
    /// Checks the keys against each other.
    pub(super) check: Check<P>,
}

pub(super) type Check<P> = fn(&mut P, &Fields<'_>, &mut Report);

/// A key with its place in `P`.
pub(super) struct Key<P> {
    pub(super) name: &'static str,
    /// Example for a key that must be present; empty if it is optional.
    pub(super) needs: &'static str,
    /// Reads the value, if the key is present, into its place. Returns whether there is a valid value.
    pub(super) read: fn(&mut P, Option<&Node>, &mut Report) -> bool,
    pub(super) show: fn(&P) -> Value,
}

impl<P> Table<P> {
    /// Reads all keys that are present; the others keep their values in `params`. Returns `None` if a required key is
    /// missing or invalid.
    pub(super) fn fill(&self, params: &mut P, fields: &Fields<'_>, report: &mut Report) -> Option<()> {
        let mut is_complete = true;
        for Key { name, needs, read, .. } in self.keys {
            if needs.is_empty() {
                read(params, fields.get(name), report);
            } else {
                is_complete &= read(params, fields.require(name, needs, report), report);
            }
        }
        (self.check)(params, fields, report);
        is_complete.then_some(())
    }

    /// Returns all keys as in the file.
    pub(super) fn to_map(&self, params: &P) -> Map<String, Value> {
        let values = self.keys.iter().map(|key| (key.name.to_owned(), (key.show)(params)));
        values.filter(|(_, value)| !value.is_null()).collect()
    }
}

impl<P: Clone> Codec<P> for Table<P> {
    fn read(&self, node: &Node, default: &P, report: &mut Report) -> Option<P> {
        let fields = Fields::open(node, self.section, report)?;
        let mut params = default.clone();
        self.fill(&mut params, &fields, report)?;
        Some(params)
    }

    /// A mapping in which every key is left out is left out itself.
    fn show(&self, params: &P) -> Value {
        let map = self.to_map(params);
        if map.is_empty() { Value::Null } else { map.into() }
    }
}

/// A mapping that may be missing. The function returns the values of missing keys, given the mapping that is inherited.
pub(super) struct OptionalMapping<P: 'static>(pub(super) &'static Table<P>, pub(super) fn(&Option<P>) -> P);

impl<P: Clone> Codec<Option<P>> for OptionalMapping<P> {
    fn read(&self, node: &Node, default: &Option<P>, report: &mut Report) -> Option<Option<P>> {
        self.0.read(node, &(self.1)(default), report).map(Some)
    }

    fn show(&self, value: &Option<P>) -> Value {
        value.as_ref().map_or(Value::Null, |value| self.0.show(value))
    }
}

/// Declares the keys of a mapping, in the order of the documentation, as a [`Table`]:
///
/// - `"key" => field: CODEC` is the value of a field,
/// - `"key" => field (>= other): CODEC` is one that is never less than another field unless the file says so,
/// - `"key" in place.of.field: CODEC` is a value elsewhere in the params, where `place` is a function that returns a
///   part of them (such as [`all`]),
/// - `"key"` is read and shown by the code of the section.
///
/// `; needs "example"` is for a key without a default value. `; aliases [...]` has the names of the key in other tools,
/// for which error messages suggest it.
///
/// Without a params type, only the [`Section`] is declared, and code of its own reads and shows the mapping.
///
/// `rest` is the end of a pattern with the fields that have no `=>`, so that a new field does not compile until it has
/// a key or is listed there.
macro_rules! keys {
    (
        static $section:ident = $name:literal, $example:literal {
            $($key:literal $(; aliases [$($alias:literal),* $(,)?])?,)*
        }
        $(later [$($later:literal),*];)?
    ) => {
        pub(crate) static $section: $crate::schema::Section =
            $crate::schema::Section {
                name: $name,
                example: $example,
                known: &[$($key),*],
                later: &[$($($later),*)?],
                aliases: &[$($($(($alias, $key),)*)?)*],
            };
    };
    (
        static $table:ident: $params:ident = $name:literal, $example:literal {
            $($key:literal
                $(in $place:ident $(. $part:ident)* $([$index:expr])? : $inner:expr)?
                $(=> $field:ident $((>= $least:ident))? : $codec:expr $(; needs $needs:literal)?)?
                $(; aliases [$($alias:literal),* $(,)?])?
            ,)*
        }
        $(rest { $($rest:tt)+ })?
        $(check $check:expr;)?
        $(later [$($later:literal),*];)?
    ) => {
        pub(crate) static $table: $crate::keys::Table<$params> = {
            #[allow(clippy::unneeded_wildcard_pattern, reason = "checks that the fields exist, also before a `..`")]
            const _: fn($params) = |$params { $($($field: _,)?)* $($($rest)+)? }| {};
            $crate::keys::keys! {
                static SECTION = $name, $example { $($key $(; aliases [$($alias),*])?,)* }
                $(later [$($later),*];)?
            }
            $crate::keys::Table {
                section: &SECTION,
                keys: &[$(
                    $($crate::keys::Key {
                        name: $key,
                        needs: "",
                        read: |params, node, report| {
                            let place = &mut (*$place(params))$(.$part)*$([$index])?;
                            $crate::keys::set(place, &$inner, node, report)
                        },
                        show: |params| {
                            let mut params = params.clone();
                            let place = &(*$place(&mut params))$(.$part)*$([$index])?;
                            $crate::codec::Codec::show(&$inner, place)
                        },
                    },)?
                    $($crate::keys::Key {
                        name: $key,
                        needs: concat!($($key, ": ", $needs)?),
                        read: |params, node, report| {
                            $(params.$field = params.$field.max(params.$least);)?
                            $crate::keys::set(&mut params.$field, &$codec, node, report)
                        },
                        show: |params| $crate::codec::Codec::show(&$codec, &params.$field),
                    },)?
                )*],
                check: {
                    // The given check, or one that finds nothing.
                    let checks: &[$crate::keys::Check<$params>] = &[$($check,)? |_, _, _| {}];
                    checks[0]
                },
            }
        };
    };
}

pub(super) use keys;

/// Reads the value of a key into its place, if the key is present and valid. Returns whether it is.
pub(super) fn set<V>(slot: &mut V, codec: &impl Codec<V>, node: Option<&Node>, report: &mut Report) -> bool {
    let value = node.and_then(|node| codec.read(node, slot, report));
    value.map(|value| *slot = value).is_some()
}

/// The params themselves, for keys that are not the value of one field.
pub(super) fn all<P>(params: &mut P) -> &mut P {
    params
}
