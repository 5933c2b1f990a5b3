"""Compares the public items of the released crates, and the types of kontiki-api that they expose, with those of a release.

Each public path must remain, with the same signature and trait implementations. A definition may move or be renamed behind a
re-export or an alias. Additions pass, unless they break a struct literal, an exhaustive `match` or an implementation of a trait.
Types without a public path are not compared.
"""

import hashlib
import re
from collections.abc import Iterator
from typing import Any

#: Keys of rustdoc's JSON that are compared separately, or that callers do not depend on.
IGNORED = {"impls", "implementations", "items", "variants", "kind", "has_body", "is_const", "const", "expr", "discriminant"}
INCIDENTAL_TRAITS = {"Freeze", "UnsafeUnpin", "UnwindSafe", "RefUnwindSafe", "StructuralPartialEq", "TrivialClone"}
#: Changed signatures that mean the same to callers, by `digest`, so that a further change is reported.
EQUIVALENT = {
    # `raft::types::Config`: openraft 0.10.2 names two types that it used to fix, and their defaults are those types.
    "d23fddca2f16c83d",
    # `raft::types::Payload`: `EntryPayload` has other parameters, and the alias has the same variants and fields.
    "ef5a6cba5f34c961",
}
Item = dict[str, Any]


class Api:
    def __init__(self, crates: dict[str, Any]) -> None:
        self.crates = crates
        self.definitions: dict[tuple[str, ...], Item] = {}
        for name, crate in crates.items():
            for key, item in crate["index"].items():
                [(kind, body)] = item["inner"].items()
                item.update(crate=name, kind=kind, body=body, label="unnameable")
                if key in crate["paths"]:
                    self.definitions[kind, *crate["paths"][key]["path"]] = item
        self.public = dict(entry for name, crate in crates.items() for entry in self.walk(name, self.find(name, crate["root"])))

    def find(self, crate: str, key: int) -> Item:
        """Follows references to other crates, and aliases that only rename a type."""
        summary = self.crates[crate]["paths"].get(str(key), {"kind": "", "path": ["private"]})
        item: Item | None = self.crates[crate]["index"].get(str(key)) or self.definitions.get((summary["kind"], *summary["path"]))
        if not item:
            label = f"{summary['path'][0]}::{summary['path'][-1]}"
            return {"crate": crate, "kind": "external", "body": {"name": label}, "label": label}
        target = item["kind"] == "type_alias" and item["body"]["type"].get("resolved_path")
        if target:
            parameters = [{"type": {"generic": each["name"]}} for each in item["body"]["generics"]["params"]]
            if parameters == (target["args"]["angle_bracketed"]["args"] if target["args"] else []):
                return self.find(item["crate"], target["id"])
        return item

    def children(self, item: Item, keys: list[int | None]) -> list[Item]:
        index = self.crates[item["crate"]]["index"]
        return [index[str(key)] for key in keys if str(key) in index]

    def walk(self, path: str, module: Item) -> Iterator[tuple[str, Item]]:
        for child in self.children(module, module["body"].get("items", [])):
            source = child["body"] if child["kind"] == "use" else child
            item, name = self.find(child["crate"], source["id"]), f"{path}::{source['name']}"
            if source.get("is_glob") or item["kind"] == "module":
                yield from self.walk(path if source.get("is_glob") else name, item)
            else:
                yield name, item

    def render(self, crate: str, node: Any) -> str:
        """Returns a signature without parameter names, in which each type appears as its label."""
        if isinstance(node, list):
            return ", ".join(self.render(crate, each) for each in node)
        if not isinstance(node, dict):
            return str(node or "")
        if "id" in node:
            return f"{self.find(crate, node['id'])['label']} {self.render(crate, node['args'])}".strip()
        if "is_c_variadic" in node:
            node = node | {"inputs": [["self", value] if name == "self" else value for name, value in node["inputs"]]}
        # The compiler names the parameter of an `impl Trait` argument after its source text.
        if str(node.get("name")).startswith("impl "):
            return ""
        kept = {key: value for key, value in node.items() if key not in IGNORED or (key == "kind" and "name" in node)}
        return " ".join(f"{key}({text})" for key, value in kept.items() if (text := self.render(crate, value)))

    def facts(self, path: str, item: Item) -> Iterator[tuple[str, str]]:
        """Yields everything about an item that a program can depend on."""
        crate, kind, body = item["crate"], item["kind"], item["body"]
        yield path, f"{kind} {self.render(crate, body)}"
        if kind == "function" and body["header"]["is_const"]:
            yield f"{path}: const", ""
        if kind not in ("struct", "variant", "enum", "trait"):
            return
        shape = next(iter(body["kind"].values())) if isinstance(body.get("kind"), dict) else []
        keys = body.get("variants") or body.get("items") or (shape["fields"] if isinstance(shape, dict) else shape)
        members = self.children(item, keys)
        has_private_fields = shape["has_stripped_fields"] if isinstance(shape, dict) else None in shape
        if not has_private_fields and "non_exhaustive" not in item["attrs"]:
            yield (
                f"{path}: required members",
                " ".join(sorted(each["name"] for each in members if not each["body"].get("has_body"))),
            )
        for block in self.children(item, body.get("impls") or body.get("implementations", [])):
            impl, inner = block["body"], self.children(item, block["body"]["items"])
            if not impl["trait"]:
                members += inner
            elif not (impl["blanket_impl"] or impl["is_negative"] or impl["trait"]["path"] in INCIDENTAL_TRAITS):
                details = [impl["generics"], *(each["body"] for each in inner if each["kind"] == "assoc_type")]
                yield f"{path}: impl {self.render(crate, [impl['trait'], impl['for']])}", self.render(crate, details)
        for member in members:
            yield from self.facts(f"{path}::{member['name']}", member)


def digest(name: str, signature: str) -> str:
    return hashlib.sha256(f"{name} {signature}".encode()).hexdigest()[:16]


def breaks(released: dict[str, Any], current: dict[str, Any]) -> dict[str, str]:
    """Describes each incompatible change, by path. The arguments are rustdoc's JSON, by crate."""
    old, new = Api(released), Api(current)
    # Both definitions of a type get the same label: its shortest released path that remains.
    for path in sorted(old.public, key=lambda path: (path in new.public, -len(path))):
        old.public[path]["label"] = new.public.get(path, {})["label"] = path
    found = {}
    paths = [path for path in old.public if not path.startswith(("kontiki_api::", "kontiki_host::"))]
    for path in paths:
        if path not in new.public:
            found[path] = "removed"
            continue
        after = set(new.facts(path, new.public[path]))
        for name, before in old.facts(path, old.public[path]):
            if (name, before) not in after and digest(name, dict(after).get(name, "")) not in EQUIVALENT:
                found[name] = f"changed\n  from {before}\n  to   {dict(after)[name]}" if name in dict(after) else "removed"
            exposed = set(re.findall(r"kontiki_api(?:::\w+)+", before))
            if any(label not in paths for label in exposed):
                paths += [other for other, item in old.public.items() if item["label"] in exposed and other not in paths]
    return found
