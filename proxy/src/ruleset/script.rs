//! Builds the `nft` script that takes the kernel from the current to the desired state.

use std::{borrow::Cow, collections::BTreeMap, fmt::Write};

use super::Element;

/// Maximum number of elements per command.
const ELEMENTS_MAX: usize = 512;

/// Commands in dependency order: objects are added before their references and deleted after them.
pub(super) struct Script {
    table: String,
    declarations: String,
    rules: String,
    removed_elements: BTreeMap<Cow<'static, str>, Vec<String>>,
    added_elements: BTreeMap<Cow<'static, str>, Vec<String>>,
    flushes: String,
    deletions: String,
}

impl Script {
    pub(super) fn new(table: &str) -> Self {
        Self {
            table: table.to_owned(),
            declarations: String::new(),
            rules: String::new(),
            removed_elements: BTreeMap::new(),
            added_elements: BTreeMap::new(),
            flushes: String::new(),
            deletions: String::new(),
        }
    }

    // Writing to a String cannot fail.
    pub(super) fn add_chain(&mut self, name: &str) {
        let _ = writeln!(self.declarations, "add chain {} {name}", self.table);
    }

    pub(super) fn add_set(&mut self, name: &str, declaration: &str) {
        let _ = writeln!(self.declarations, "add set {} {name} {{ {declaration} }}", self.table);
    }

    pub(super) fn add_rules(&mut self, chain: &str, flush: bool, rules: &[String]) {
        if flush {
            let _ = writeln!(self.rules, "flush chain {} {chain}", self.table);
        }
        for rule in rules {
            let _ = writeln!(self.rules, "add rule {} {chain} {rule}", self.table);
        }
    }

    pub(super) fn update_element(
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
            self.removed_elements.entry(set.clone()).or_default().push(text(value));
        }
        if let Some(value) = &after {
            self.added_elements.entry(set).or_default().push(text(value));
        }
    }

    pub(super) fn delete_chain(&mut self, name: &str) {
        let _ = writeln!(self.flushes, "flush chain {} {name}", self.table);
        let _ = writeln!(self.deletions, "delete chain {} {name}", self.table);
    }

    pub(super) fn delete_set(&mut self, name: &str) {
        let _ = writeln!(self.deletions, "delete set {} {name}", self.table);
    }

    pub(super) fn into_text(self) -> String {
        let mut text = self.declarations + &self.rules;
        for (verb, elements) in [("delete", self.removed_elements), ("add", self.added_elements)] {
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
        text + &self.flushes + &self.deletions
    }
}
