//! An immutable object in reference-counted sections: metadata, `managedFields`, spec and status.
//!
//! A section is a template and the few strings that differ between replicas, such as names,
//! addresses and times (`split` lists them). Replicas share the template and the views that are
//! decoded from it. Versions of an object share unchanged sections.

use std::{
    any::Any,
    sync::{Arc, Mutex, PoisonError},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SectionName {
    /// Without `managedFields` and the resource version, so that a status write leaves it
    /// unchanged.
    Metadata,
    ManagedFields,
    Spec,
    Status,
}

impl SectionName {
    pub const ALL: [Self; 4] = [Self::Metadata, Self::ManagedFields, Self::Spec, Self::Status];

    fn empty(self) -> &'static [u8] {
        if self == Self::ManagedFields { b"[]" } else { b"{}" }
    }
}

/// What is inserted into a template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slot {
    /// The next of the section's own strings.
    Text,
    ResourceVersion,
    Section(SectionName),
}

#[derive(Debug)]
pub(super) struct Template {
    pub text: Box<[u8]>,
    /// Sorted by their offset in `text`.
    pub slots: Box<[(usize, Slot)]>,
    pub views: Mutex<Vec<Arc<dyn Any + Send + Sync>>>,
}

/// One section of an object. Cloning and comparing are cheap. Equal sections have equal JSON, and
/// the converse holds for objects of one cache.
#[derive(Clone, Debug)]
pub struct Section {
    pub(super) template: Arc<Template>,
    /// The section's own strings, each after one byte with its length.
    pub(super) strings: Arc<[u8]>,
}

impl PartialEq for Section {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.template, &other.template) && self.strings == other.strings
    }
}

impl Section {
    /// The section's JSON. In the metadata, `resourceVersion` is `""` and `managedFields` is `[]`.
    #[must_use]
    pub fn json(&self) -> Vec<u8> {
        self.template.json(&self.strings)
    }

    /// Size of the JSON without the resource version and nested sections.
    fn size(&self) -> usize {
        let length_bytes =
            self.template.slots.iter().filter(|(_, slot)| *slot == Slot::Text).count();
        self.template.text.len() + self.strings.len() - length_bytes
    }

    /// A view of the template, decoded once for all objects that share it. The type `T` identifies
    /// the view. It lives as long as the template, so it should be small.
    ///
    /// `decode` receives [`Self::json`] without the section's own strings. In a pod's spec, that
    /// affects only `nodeName`, which is `""`, and the token volume and its mounts, which are named
    /// `kube-api-access-`.
    pub fn view<T: Any + Send + Sync>(&self, decode: impl FnOnce(&[u8]) -> T) -> Arc<T> {
        let mut views = self.template.views.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(view) = views.iter().find_map(|view| Arc::clone(view).downcast::<T>().ok()) {
            return view;
        }
        let view = Arc::new(decode(&self.template.json(&[])));
        views.push(Arc::<T>::clone(&view));
        view
    }
}

impl Template {
    fn json(&self, strings: &[u8]) -> Vec<u8> {
        let mut json = Vec::with_capacity(self.text.len() + strings.len() + 2);
        self.write(&mut json, 0, strings, "", &[None; 4]);
        json
    }

    /// `start` is before the first slot.
    fn write(
        &self,
        out: &mut Vec<u8>,
        start: usize,
        mut strings: &[u8],
        version: &str,
        nested: &[Option<&Section>; 4],
    ) {
        let mut written = start;
        for &(offset, slot) in &self.slots {
            out.extend_from_slice(&self.text[written..offset]);
            written = offset;
            match slot {
                Slot::Text => {
                    let Some((length, rest)) = strings.split_first() else { continue };
                    let (text, rest) = rest.split_at(usize::from(*length));
                    out.extend_from_slice(text);
                    strings = rest;
                }
                Slot::ResourceVersion => out.extend_from_slice(version.as_bytes()),
                Slot::Section(name) => match nested[name as usize] {
                    Some(section) => {
                        section.template.write(out, 0, &section.strings, version, nested);
                    }
                    None => out.extend_from_slice(name.empty()),
                },
            }
        }
        out.extend_from_slice(&self.text[written..]);
    }
}

/// An object without its resource version.
#[derive(Debug)]
pub(super) struct Sections {
    /// Everything outside the named sections.
    pub root: Section,
    /// Indexed by [`SectionName`].
    pub named: [Option<Section>; 4],
    /// Size of the JSON without the digits of the resource version.
    pub len: usize,
}

/// A range of an object's JSON.
#[derive(Clone, Copy, Debug)]
pub(super) enum Portion {
    /// From an offset before the metadata to the end.
    From(u32),
    Metadata,
}

impl Sections {
    /// Size without the digits of the resource version.
    pub fn size(&self, portion: Portion) -> usize {
        let [metadata, managed_fields, ..] = &self.named;
        match portion {
            Portion::From(start) => self.len - start as usize,
            Portion::Metadata => metadata.iter().chain(managed_fields).map(Section::size).sum(),
        }
    }

    /// Appends JSON. Sections that are not `included` are empty.
    pub fn write(
        &self,
        out: &mut Vec<u8>,
        resource_version: i64,
        portion: Portion,
        included: &[SectionName],
    ) {
        let nested = SectionName::ALL
            .map(|name| self.named[name as usize].as_ref().filter(|_| included.contains(&name)));
        let (section, start) = match (portion, nested[SectionName::Metadata as usize]) {
            (Portion::From(start), _) => (&self.root, start as usize),
            (Portion::Metadata, Some(metadata)) => (metadata, 0),
            (Portion::Metadata, None) => return,
        };
        section.template.write(
            out,
            start,
            &section.strings,
            itoa::Buffer::new().format(resource_version),
            &nested,
        );
    }
}
