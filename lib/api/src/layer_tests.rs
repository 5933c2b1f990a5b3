//! Checks the imports between top-level modules against the layers in `lib.rs`. Tests and
//! re-exports are exempt.
#![allow(clippy::unwrap_used)]

use std::{fs, path::Path};

use regex::Regex;

#[test]
fn modules_use_only_earlier_modules() {
    let (_, layers) = include_str!("lib.rs").split_once("# Layers").unwrap();
    let order: Vec<&str> = layers.split('`').skip(1).step_by(2).collect();
    let rank = |name: &str| {
        order
            .iter()
            .position(|known| *known == name)
            .unwrap_or_else(|| panic!("{name} has no layer"))
    };
    let exempt = Regex::new(r"//.*|pub use [^;]+;|mod tests \{(?s:.*)").unwrap();
    let import = Regex::new(r"\bcrate::(?:(\w+)|\{([^;]+)\};)").unwrap();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut pending = vec![root.clone()];
    while let Some(path) = pending.pop() {
        let file = path.strip_prefix(&root).unwrap().to_str().unwrap();
        if path.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if file.ends_with(".rs") && !file.ends_with("tests.rs") && file != "bad_input.rs" {
            let module = file.split(['/', '.']).next().unwrap();
            for found in
                import.captures_iter(&exempt.replace_all(&fs::read_to_string(&path).unwrap(), ""))
            {
                let (_, [list]) = found.extract();
                let mut depth = 0;
                for item in list.split(',').map(str::trim).filter(|item| !item.is_empty()) {
                    let used = item.split([':', ' ']).next().unwrap();
                    assert!(
                        depth > 0 || rank(used) <= rank(module),
                        "{file} uses {used}, which is listed after {module}"
                    );
                    depth = depth + item.matches('{').count() - item.matches('}').count();
                }
            }
        }
    }
}
