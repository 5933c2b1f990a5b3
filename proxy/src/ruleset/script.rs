//! Builds the `nft` script that takes the kernel from the current to the desired state.

use std::{borrow::Cow, collections::BTreeMap, fmt::Write};

use super::Element;

/// Maximum number of elements per command.
const ELEMENTS_MAX: usize = 512;

/// Commands in dependency order: objects are added before their references and deleted after them.
pub(super) struct Script {
    table: String,
    begin: String,
    rules: String,
    removed: BTreeMap<Cow<'static, str>, Vec<String>>,
    added: BTreeMap<Cow<'static, str>, Vec<String>>,
    flushed: String,
    dropped: String,
}

impl Script {
    pub(super) fn new(table: &str) -> Self {
        Self {
            table: table.to_owned(),
            begin: String::new(),
            rules: String::new(),
            removed: BTreeMap::new(),
            added: BTreeMap::new(),
            flushed: String::new(),
            dropped: String::new(),
        }
    }

    // Writing to a String cannot fail.
    pub(super) fn add_chain(&mut self, name: &str) {
        let _ = writeln!(self.begin, "add chain {} {name}", self.table);
    }

    pub(super) fn set(&mut self, name: &str, definition: &str) {
        let _ = writeln!(self.begin, "add set {} {name} {{ {definition} }}", self.table);
    }

    pub(super) fn rules(&mut self, chain: &str, flush: bool, rules: &[String]) {
        if flush {
            let _ = writeln!(self.rules, "flush chain {} {chain}", self.table);
        }
        for rule in rules {
            let _ = writeln!(self.rules, "add rule {} {chain} {rule}", self.table);
        }
    }

    pub(super) fn element(
        &mut self,
        (set, key): Element,
        before: Option<Option<String>>,
        after: Option<Option<String>>,
    ) {
        if before == after {
            return;
        }
        let text = |value: &Option<String>| {
            value.as_ref().map_or_else(|| key.clone(), |value| format!("{key} : {value}"))
        };
        if let Some(value) = &before {
            self.removed.entry(set.clone()).or_default().push(text(value));
        }
        if let Some(value) = &after {
            self.added.entry(set).or_default().push(text(value));
        }
    }

    pub(super) fn drop_chain(&mut self, name: &str) {
        let _ = writeln!(self.flushed, "flush chain {} {name}", self.table);
        let _ = writeln!(self.dropped, "delete chain {} {name}", self.table);
    }

    pub(super) fn drop_set(&mut self, name: &str) {
        let _ = writeln!(self.dropped, "delete set {} {name}", self.table);
    }

    pub(super) fn text(self) -> String {
        let mut text = self.begin + &self.rules;
        for (verb, elements) in [("delete", self.removed), ("add", self.added)] {
            for (set, keys) in elements {
                for keys in keys.chunks(ELEMENTS_MAX) {
                    let _ = writeln!(
                        text,
                        "{verb} element {} {set} {{ {} }}",
                        self.table,
                        keys.join(", ")
                    );
                }
            }
        }
        text + &self.flushed + &self.dropped
    }
}
