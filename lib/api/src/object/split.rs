//! Splits an object's compact JSON into sections in one pass, and deduplicates their templates.
//!
//! The scan only cuts out ranges, so joining the sections restores the bytes exactly. A template is
//! validated when it is first seen, and the strings that are cut out contain nothing that could
//! make it invalid.

use std::{
    ops::Range,
    sync::{Arc, Mutex, Weak},
};

use serde::de::IgnoredAny;

use self::Rule::{Addresses, Fields, Nested, ResourceVersion, Text, TokenVolume};
use super::sections::{Section, SectionName, Sections, Slot, Template};

/// What to cut out of a value.
#[derive(Clone, Copy)]
enum Rule {
    /// Applies to an object, or to each object of a list.
    Fields(&'static [(&'static str, Rule)]),
    Nested(SectionName, &'static Rule),
    Text,
    /// The random suffix of the token volume's name, if this text follows it.
    TokenVolume(&'static str),
    /// The addresses in the keys of a `managedFields` set.
    Addresses,
    ResourceVersion,
}

/// The strings that differ between the pods of a workload, and between their Events.
const OBJECT: Rule = Fields(&[
    ("metadata", Nested(SectionName::Metadata, &METADATA)),
    ("spec", Nested(SectionName::Spec, &SPEC)),
    ("status", Nested(SectionName::Status, &STATUS)),
    (
        "involvedObject",
        Fields(&[("name", Text), ("namespace", Text), ("resourceVersion", Text), ("uid", Text)]),
    ),
    ("source", Fields(&[("host", Text)])),
    ("eventTime", Text),
    ("firstTimestamp", Text),
    ("lastTimestamp", Text),
    ("message", Text),
    ("reportingInstance", Text),
]);
const METADATA: Rule = Fields(&[
    ("resourceVersion", ResourceVersion),
    ("managedFields", Nested(SectionName::ManagedFields, &MANAGED_FIELDS)),
    ("creationTimestamp", Text),
    ("deletionTimestamp", Text),
    ("name", Text),
    ("uid", Text),
]);
const MANAGED_FIELDS: Rule = Fields(&[
    ("time", Text),
    (
        "fieldsV1",
        Fields(&[("f:status", Fields(&[("f:podIPs", Addresses), ("f:hostIPs", Addresses)]))]),
    ),
]);
/// Views of the spec depend on this list; see [`Section::view`].
const SPEC: Rule = Fields(&[
    ("nodeName", Text),
    ("containers", Fields(&[MOUNTS])),
    ("initContainers", Fields(&[MOUNTS])),
    ("volumes", Fields(&[("name", TokenVolume("\",\"projected\":"))])),
]);
const MOUNTS: (&str, Rule) = ("volumeMounts", Fields(&[("name", TokenVolume("\""))]));
const STATUS: Rule = Fields(&[
    ("conditions", Fields(&[("lastTransitionTime", Text)])),
    ("containerStatuses", CONTAINER_STATUS),
    ("initContainerStatuses", CONTAINER_STATUS),
    ("hostIP", Text),
    ("hostIPs", Fields(&[("ip", Text)])),
    ("podIP", Text),
    ("podIPs", Fields(&[("ip", Text)])),
    ("startTime", Text),
]);
const CONTAINER_STATUS: Rule =
    Fields(&[("containerID", Text), ("state", STATE), ("lastState", STATE), MOUNTS]);
const STATE: Rule = Fields(&[
    ("running", Fields(&[("startedAt", Text)])),
    ("terminated", Fields(&[("containerID", Text), ("startedAt", Text), ("finishedAt", Text)])),
]);

/// The templates in use, by hash. A template is freed with its last section.
#[derive(Default)]
pub struct Templates {
    by_hash: ahash::HashMap<u64, Weak<Template>>,
    /// The size at which the entries of freed templates are next removed.
    sweep_at: usize,
}

impl Templates {
    /// `None` if `json`, from which the draft was cut, is invalid.
    fn intern(&mut self, builder: &SectionBuilder, json: &[u8]) -> Option<Arc<Template>> {
        let hash = self.by_hash.hasher().hash_one((&builder.text, builder.slots.len()));
        let interned = self.by_hash.get(&hash).and_then(Weak::upgrade);
        if let Some(interned) = interned
            .filter(|interned| *interned.text == *builder.text && *interned.slots == *builder.slots)
        {
            return Some(interned);
        }
        serde_json::from_str::<IgnoredAny>(str::from_utf8(json).ok()?).ok()?;
        if self.by_hash.len() >= self.sweep_at {
            self.by_hash.retain(|_, template| template.strong_count() > 0);
            self.sweep_at = 2 * self.by_hash.len() + 64;
            self.by_hash.shrink_to(self.sweep_at);
        }
        let text = builder.text.as_slice().into();
        let slots = builder.slots.as_slice().into();
        let template = Arc::new(Template { text, slots, views: Mutex::default() });
        self.by_hash.insert(hash, Arc::downgrade(&template));
        Some(template)
    }
}

/// A section that is being scanned.
struct SectionBuilder {
    text: Vec<u8>,
    slots: Vec<(usize, Slot)>,
    strings: Vec<u8>,
    /// The offset up to which the input has been copied or cut.
    consumed: usize,
}

impl SectionBuilder {
    fn cut(&mut self, json: &[u8], range: Range<usize>, slot: Slot) {
        self.text.extend_from_slice(&json[self.consumed..range.start]);
        self.slots.push((self.text.len(), slot));
        self.consumed = range.end;
    }

    /// Cuts out the plain text at `start` that is between `before` and `after`, if there is any.
    fn cut_text(&mut self, json: &[u8], start: usize, before: &str, after: &str) {
        let Some(rest) = json[start..].strip_prefix(before.as_bytes()) else { return };
        let length = rest
            .iter()
            .take_while(|byte| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\'))
            .count();
        if let Ok(length_byte) = u8::try_from(length)
            && rest[length..].starts_with(after.as_bytes())
        {
            self.strings.push(length_byte);
            self.strings.extend_from_slice(&rest[..length]);
            self.cut(json, start + before.len()..start + before.len() + length, Slot::Text);
        }
    }
}

struct Scanner<'a> {
    json: &'a [u8],
    position: usize,
    version: Range<usize>,
    templates: &'a mut Templates,
    previous: Option<&'a Sections>,
    named: [Option<Section>; 4],
}

/// Splits an object whose resource version is at `version`. `None` if the JSON is invalid or not as
/// the server writes it.
pub(super) fn split(
    json: &[u8],
    version: Range<usize>,
    templates: &mut Templates,
    previous: Option<&Sections>,
) -> Option<Sections> {
    let len = json.len() - version.len();
    let mut scanner =
        Scanner { json, position: 0, version, templates, previous, named: Default::default() };
    let root = scanner.section(OBJECT, previous.map(|previous| &previous.root))?;
    (scanner.position == json.len()).then_some(Sections { root, named: scanner.named, len })
}

impl Scanner<'_> {
    fn section(&mut self, rule: Rule, previous: Option<&Section>) -> Option<Section> {
        let start = self.position;
        let text = Vec::with_capacity(2048);
        let slots = Vec::with_capacity(16);
        let strings = Vec::with_capacity(256);
        let mut builder = SectionBuilder { text, slots, strings, consumed: start };
        self.value(rule, &mut builder)?;
        builder.text.extend_from_slice(&self.json[builder.consumed..self.position]);
        let template = self.templates.intern(&builder, &self.json[start..self.position])?;
        let strings = match previous {
            Some(previous) if *previous.strings == *builder.strings => {
                Arc::clone(&previous.strings)
            }
            _ => builder.strings.into(),
        };
        Some(Section { template, strings })
    }

    fn value(&mut self, rule: Rule, builder: &mut SectionBuilder) -> Option<()> {
        let json = self.json;
        let start = self.position;
        match (rule, *json.get(start)?) {
            (Nested(name, rule), b'{' | b'[') => {
                let previous =
                    self.previous.and_then(|previous| previous.named[name as usize].as_ref());
                let section = self.section(*rule, previous)?;
                builder.cut(json, start..self.position, Slot::Section(name));
                return self.named[name as usize].replace(section).is_none().then_some(());
            }
            (Fields(_) | Addresses, b'{') => return self.object(rule, builder),
            (Fields(_), b'[') => {
                return self.for_each_member(*b"[]", |scanner| scanner.object(rule, builder));
            }
            (Text, _) => builder.cut_text(json, start, "\"", "\""),
            (TokenVolume(after), _) => builder.cut_text(json, start, "\"kube-api-access-", after),
            (ResourceVersion, _) if start + 1 == self.version.start => {
                builder.cut(json, self.version.clone(), Slot::ResourceVersion);
            }
            (Nested(..) | ResourceVersion, _) => return None,
            (Fields(_) | Addresses, _) => {}
        }
        self.skip_value()
    }

    fn object(&mut self, rule: Rule, builder: &mut SectionBuilder) -> Option<()> {
        self.for_each_member(*b"{}", |scanner| {
            let json = scanner.json;
            let start = scanner.position;
            scanner.skip_string()?;
            let key = &json[start + 1..scanner.position - 1];
            scanner.consume(b':')?;
            let Fields(fields) = rule else {
                builder.cut_text(json, start, r#""k:{\"ip\":\""#, "\\\"");
                return scanner.skip_value();
            };
            match fields.iter().find(|(name, _)| name.as_bytes() == key) {
                Some((_, rule)) => scanner.value(*rule, builder),
                None => scanner.skip_value(),
            }
        })
    }

    /// Calls `item` for each member of an object or a list.
    fn for_each_member(
        &mut self,
        [open, close]: [u8; 2],
        mut item: impl FnMut(&mut Self) -> Option<()>,
    ) -> Option<()> {
        self.consume(open)?;
        while self.consume(close).is_none() {
            item(self)?;
            self.consume(b',');
        }
        Some(())
    }

    fn consume(&mut self, byte: u8) -> Option<()> {
        (self.json.get(self.position) == Some(&byte)).then(|| self.position += 1)
    }

    fn skip_string(&mut self) -> Option<()> {
        self.consume(b'"')?;
        loop {
            self.position += self
                .json
                .get(self.position..)?
                .iter()
                .position(|byte| matches!(byte, b'"' | b'\\'))?;
            if self.consume(b'"').is_some() {
                return Some(());
            }
            self.position += 2;
        }
    }

    /// Advances to the comma or bracket after the value.
    fn skip_value(&mut self) -> Option<()> {
        let mut depth = 0_usize;
        loop {
            match *self.json.get(self.position)? {
                b'"' => {
                    self.skip_string()?;
                    continue;
                }
                b',' | b'}' | b']' if depth == 0 => return Some(()),
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth -= 1,
                _ => {}
            }
            self.position += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::object::{Encoded, Parts, stored_bytes};

    fn pod(suffix: &str) -> Value {
        let volume = format!("kube-api-access-{suffix}");
        let addresses = json!({".": {}, (format!("k:{}", json!({"ip": suffix}))): {}});
        json!({
            "kind": "Pod",
            "apiVersion": "v1",
            "metadata": {
                "name": suffix,
                "managedFields": [{
                    "time": suffix,
                    "fieldsV1": {"f:status": {"f:podIPs": addresses}},
                }],
            },
            "spec": {
                "nodeName": suffix,
                "nodeSelector": {"nodeName": "kept"},
                "containers": [{"name": "main", "volumeMounts": [{"name": volume}]}],
                "volumes": [
                    {"name": volume, "projected": {}},
                    {"name": "kube-api-access-kept", "ephemeral": {}},
                ],
            },
            "status": {
                "phase": "Running",
                "podIPs": [{"ip": suffix}],
                "conditions": [{"lastTransitionTime": null}],
            },
        })
    }

    fn shared(object: &Value, templates: &mut Templates) -> Encoded {
        Encoded::from_value(object, 7).unwrap().split(templates, None).unwrap()
    }

    #[test]
    fn replicas_share_templates_and_views() {
        let mut templates = Templates::default();
        let [one, other] = ["a", "bc"].map(|suffix| shared(&pod(suffix), &mut templates));
        let view = |pod: &Encoded, name| {
            pod.section(name).unwrap().view(|json| serde_json::from_slice::<Value>(json).unwrap())
        };
        for name in SectionName::ALL {
            assert!(Arc::ptr_eq(&view(&one, name), &view(&other, name)), "{name:?}");
            assert!(!one.shares(&other, name), "{name:?}");
        }
        assert_eq!(*view(&one, SectionName::Spec), pod("")["spec"]);
    }

    #[test]
    fn status_write_leaves_metadata_and_spec_unchanged() {
        let mut templates = Templates::default();
        let mut changed = pod("a");
        let before = shared(&changed, &mut templates);
        changed["status"]["phase"] = "Failed".into();
        changed["metadata"]["managedFields"][0]["time"] = "later".into();
        let after = Encoded::from_value(&changed, 80)
            .unwrap()
            .split(&mut templates, Some(&before))
            .unwrap();
        assert_eq!(
            SectionName::ALL.map(|name| after.shares(&before, name)),
            [true, false, true, false]
        );
    }

    #[test]
    fn unused_templates_are_removed() {
        let mut templates = Templates::default();
        for number in 0..1000 {
            shared(&json!({"spec": {"priority": number}}), &mut templates);
        }
        assert!(templates.by_hash.len() < 100);
    }

    proptest! {
        #[test]
        fn split_object_reads_like_the_whole(suffix in "[a-z]{0,300}|.{0,8}", version in 0..100_000_i64) {
            let contiguous = Encoded::from_value(&pod(&suffix), version).unwrap();
            let split = shared(&pod(&suffix), &mut Templates::default()).with_resource_version(version);
            let read = |object: &Encoded| {
                let parts = [["spec.nodeName"], ["metadata.name"], ["metadata"], ["metadata.managedFields.time"], ["status"]];
                let values = (parts.map(|paths| object.parts(Parts::Only(&[&paths]))), object.value_without_owners());
                (object.line(), object.len(), object.stored(), object.metadata(), object.api_version().to_owned(), values)
            };
            prop_assert_eq!(read(&split), read(&contiguous));
        }

        #[test]
        fn damaged_object_is_split_only_if_it_is_valid(
            position in any::<prop::sample::Index>(),
            byte in prop::sample::select(b"\"\\{}[],: x\n\xff".to_vec()),
        ) {
            let mut templates = Templates::default();
            let mut stored = stored_bytes(&pod("abcde")).to_vec();
            let intact = shared(&pod("abcde"), &mut templates);
            *position.get_mut(&mut stored) = byte;
            if let Ok(contiguous) = Encoded::from_stored(&stored, 7)
                && let Some(split) = contiguous.split(&mut templates, Some(&intact))
            {
                prop_assert!(contiguous.value().is_object());
                prop_assert_eq!(split.line(), contiguous.line());
            }
        }
    }
}
