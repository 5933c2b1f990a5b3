//! Runs the same commands with `kontiki` and with kubectl, each in its own namespace, and compares
//! their output and effect.

use std::fs::File;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::host::Host;
use serde_json::Value;

use super::{Run, kontiki, kubectl, split_arguments};

const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions:
  - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
";

/// Two versions of a manifest. A line that ends with `# 1` or `# 2` belongs only to version 1 or 2,
/// respectively.
const APP: &str = r#"
# An empty document.
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  labels: &labels {app: web}
spec:
  replicas: 0
  minReadySeconds: 5 # 1
  strategy: {type: Recreate} # 2
  selector: {matchLabels: *labels}
  template:
    metadata: {labels: {<<: *labels, tier: front}}
    spec:
      automountServiceAccountToken: no
      schedulerName: none
      containers:
      - name: main
        image: web:1 # 1
        image: web:2 # 2
        env:
        - {name: NEW, value: "<&>"} # 2
        - {name: KEPT, value: "yes"}
        - {name: OLD, value: é} # 1
      - {name: helper, image: helper} # 1
      volumes:
      - {name: data, configMap: {name: settings, defaultMode: 0644}} # 1
      - {name: data, emptyDir: {}} # 2
---
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: ConfigMap
  metadata:
    name: settings
    labels: {app: web}
  data:
    text: |
      two
      lines
    old: a # 1
    new: b # 2
- apiVersion: v1
  kind: Secret
  metadata: {name: token}
  data:
    same: c2FtZQ==
    password: Zmlyc3Q= # 1
    password: c2Vjb25k # 2
---
apiVersion: example.com/v1
kind: Widget
metadata: {name: one}
spec:
  list: [a, b] # 1
  list: [b] # 2
  old: {a: 1} # 1
"#;
const OBJECTS: &str = "deployment/web configmap/settings secret/token widget/one";

fn app(version: u8) -> String {
    let other = format!("# {}", 3 - version);
    APP.lines().filter(|line| !line.ends_with(&other)).flat_map(|line| [line, "\n"]).collect()
}

pub fn commands_match(host: &Host) -> Result<()> {
    host.up(&[])?;
    let namespace =
        |name| format!("---\napiVersion: v1\nkind: Namespace\nmetadata: {{name: {name}}}\n");
    let widget =
        "---\napiVersion: example.com/v1\nkind: Widget\nmetadata: {name: first, namespace: ours}\n";
    host.write(
        "setup.yaml",
        [CRD, &["ours", "theirs", "mixed"].map(namespace).concat(), widget].concat(),
    )?;
    kontiki(host, "apply -f setup.yaml")?
        .expect(0, &["namespace/ours created", "widget.example.com/first created"])?;
    host.write("v1.yaml", format!("\u{feff}{}", app(1).replace('\n', "\r\n")))?;
    host.write(
        "v2/nested/app.yml",
        format!("\u{feff}{}", app(2)).encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(),
    )?;
    apply(host).context("apply")?;
    diff(host).context("diff")?;
    rollout_and_wait(host).context("rollout and wait")?;
    delete_and_create(host).context("delete and create")?;
    bad_input(host).context("bad input")?;
    server_side(host).context("server-side apply")?;
    many(host).context("many objects")
}

/// Runs a command with both `kontiki` and kubectl. Their exit codes and standard output must be
/// equal.
pub fn same(host: &Host, line: &str) -> Result<Run> {
    let ours = kontiki(host, &format!("-n ours {line}"))?;
    let theirs = kubectl(host, &format!("-n theirs {line}"))?;
    // kubectl 1.34 and later prints the namespace of a deleted object.
    let left = ours.stdout.replace(" from ours namespace", "");
    let right = theirs.stdout.replace(" from theirs namespace", "");
    ensure!(ours.code == theirs.code && left == right, "{line}:\n{ours:#?}\n{theirs:#?}");
    Ok(ours)
}

/// The objects without the fields that differ between namespaces or that controllers write.
fn content(host: &Host, namespace: &str) -> Result<Value> {
    let json =
        kontiki(host, &format!("get {OBJECTS} -o json -n {namespace}"))?.expect(0, &[])?.stdout;
    let mut list: Value = serde_json::from_str(&json.replace(namespace, "NAMESPACE"))?;
    for object in list["items"].as_array_mut().context("no items")? {
        object["status"].take();
        for field in ["uid", "resourceVersion", "creationTimestamp", "generation"] {
            object["metadata"][field].take();
        }
        object["metadata"]["annotations"]["deployment.kubernetes.io/revision"].take();
    }
    Ok(list)
}

fn same_content(host: &Host, namespace: &str) -> Result<()> {
    let ours = content(host, namespace)?;
    let theirs = content(host, "theirs")?;
    ensure!(ours == theirs, "the objects in {namespace} differ:\n{ours}\n{theirs}");
    Ok(())
}

fn apply(host: &Host) -> Result<()> {
    same(host, "apply -f v1.yaml --dry-run=client")?
        .expect(0, &["deployment.apps/web created (dry run)"])?;
    same(host, "apply -f v1.yaml --dry-run=server")?
        .expect(0, &["secret/token created (server dry run)"])?;
    same(host, "apply -f v1.yaml")?.expect(0, &["widget.example.com/one created"])?;
    same_content(host, "ours")?;
    kubectl(host, "apply -f v1.yaml -n mixed")?.expect(0, &[])?;
    for run in
        [kontiki(host, "apply -f v1.yaml -n mixed")?, kubectl(host, "apply -f v1.yaml -n ours")?]
    {
        ensure!(run.stdout.matches(" unchanged\n").count() == 4, "{run:#?}");
    }
    rolled_out(host)?;

    // Change fields outside of `apply`. The next `apply` must overwrite `replicas` and remove
    // `minReadySeconds`.
    same(host, "scale deployment/web --replicas=2")?.expect(0, &["deployment.apps/web scaled"])?;
    for namespace in ["ours", "theirs", "mixed"] {
        kubectl(
            host,
            &format!(
                r#"patch deployment/web -p {{"spec":{{"minReadySeconds":9,"revisionHistoryLimit":7}}}} -n {namespace}"#
            ),
        )?
        .expect(0, &[])?;
    }
    same(host, "apply -R -f v2")?.expect(0, &["deployment.apps/web configured"])?;
    same_content(host, "ours")?;
    kontiki(host, "apply -R -f v2 -n mixed")?.expect(0, &[])?;
    same_content(host, "mixed")?;
    kubectl(host, "apply -f v1.yaml -n mixed")?.expect(0, &[])?;
    rolled_out(host)?;
    kubectl(host, "apply -f v1.yaml -n theirs")?.expect(0, &[])?;
    let mut from_stdin = host.command(&split_arguments("apply -f - -n ours"));
    Run::capture(from_stdin.stdin(File::open(host.directory().join("v1.yaml"))?))?
        .expect(0, &["configmap/settings configured"])?;
    same_content(host, "ours")?;
    same_content(host, "mixed")?;
    same(host, "apply -f v1.yaml -l app=web -o name").map(drop)
}

fn diff(host: &Host) -> Result<()> {
    same(host, "diff -f v1.yaml")?.expect(0, &[])?;
    let changed_lines = |run: &Run| {
        let is_change = |line: &&str| {
            line.starts_with(['-', '+']) && !line.starts_with("--- ") && !line.starts_with("+++ ")
        };
        let mut lines: Vec<String> =
            run.stdout.lines().filter(is_change).map(str::to_owned).collect();
        lines.sort();
        lines
    };
    let ours = kontiki(host, "diff -R -f v2 -n ours")?
        .expect(1, &["+  password: '*** (after)'", "MERGED/v1.Secret.ours.token"])?;
    let theirs = kubectl(host, "diff -R -f v2 -n ours")?.expect(1, &[])?;
    ensure!(changed_lines(&ours) == changed_lines(&theirs), "{}\n{}", ours.stdout, theirs.stdout);
    ensure!(
        !["Zmlyc3Q", "c2Vjb25k", "c2FtZQ"].iter().any(|value| ours.stdout.contains(value)),
        "{}",
        ours.stdout
    );
    let mut external = host.command(&split_arguments("diff -R -f v2 -n ours"));
    Run::capture(external.env("KUBECTL_EXTERNAL_DIFF", "diff -q"))?
        .expect(1, &["v1.ConfigMap.ours.settings differ"])?;
    kontiki(host, "diff -f absent.yaml")?.expect(2, &["does not exist"]).map(drop)
}

/// Waits until the controller has recorded the last change in both namespaces.
fn rolled_out(host: &Host) -> Result<()> {
    for namespace in ["ours", "theirs"] {
        kontiki(host, &format!("rollout status deployment/web --timeout=2m -n {namespace}"))?
            .expect(0, &[])?;
    }
    Ok(())
}

fn rollout_and_wait(host: &Host) -> Result<()> {
    rolled_out(host)?;
    same(host, "rollout status deployment web")?
        .expect(0, &["deployment \"web\" successfully rolled out"])?;
    same(host, "rollout history deployment/web")?
        .expect(0, &["REVISION  CHANGE-CAUSE\n2         <none>\n3"])?;
    kontiki(host, "rollout history deployment/web --revision=2 -n ours")?
        .expect(0, &["with revision #2", "web:2"])?;
    same(host, "rollout undo deployment/web --to-revision=3")?.expect(0, &["skipped rollback"])?;
    same(host, "rollout undo deployment/web --to-revision=9")?
        .expect(1, &["unable to find specified revision 9"])?;
    same(host, "rollout undo deployment/web")?.expect(0, &["deployment.apps/web rolled back"])?;
    same_content(host, "ours")?;
    rolled_out(host)?;
    same(host, "rollout restart deployment")?.expect(0, &["deployment.apps/web restarted"])?;
    same(host, "wait deployment/web --for=jsonpath={.status.observedGeneration} --timeout=0")?
        .expect(0, &["condition met"])?;
    same(host, "wait deployment -l app=web --for=condition=available --timeout=2m")?
        .expect(0, &[])?;
    same(host, "wait deployment/web --for=jsonpath={.spec.replicas}=4 --timeout=10ms")?
        .expect(1, &["timed out waiting for the condition on deployments/web"])?;
    same(host, "wait pods -l app=absent --for=condition=Ready")?
        .expect(1, &["no matching resources found"])?;
    same(host, "wait pod/absent --for=delete")?.expect(0, &[])?;
    same(host, "scale deployment/web --replicas=1 --current-replicas=3")?
        .expect(1, &["Expected replicas to be 3, was 0"])
        .map(drop)
}

fn delete_and_create(host: &Host) -> Result<()> {
    same(host, "create -f v1.yaml")?.expect(1, &["(AlreadyExists)", "\"v1.yaml\" (document 2"])?;
    same(host, "delete -f v1.yaml --dry-run=server")?.expect(0, &[])?;
    same(host, "delete configmaps,deployments -l app=web --cascade=foreground")?
        .expect(0, &["configmap \"settings\" deleted"])?;
    kontiki(host, "get deployment/web -n ours")?.expect(1, &["NotFound"])?;
    same(host, "delete secret absent token")?
        .expect(1, &["Error from server (NotFound): secrets \"absent\" not found"])?;
    same(host, "delete -f v1.yaml --ignore-not-found")?
        .expect(0, &["widget.example.com \"one\" deleted"])?;
    same(host, "delete secrets --all")?.expect(0, &["No resources found"])?;
    same(host, "delete configmaps")?.expect(1, &["no name was specified"])?;
    std::thread::scope(|scope| {
        let waiting =
            scope.spawn(|| kontiki(host, "wait secret/token --for=create --timeout=2m -n ours"));
        same(host, "create -f v1.yaml")?.expect(0, &["secret/token created"])?;
        waiting
            .join()
            .ok()
            .context("the wait panicked")??
            .expect(0, &["secret/token condition met"])
    })?;
    same_content(host, "ours")?;
    host.write(
        "held.yaml",
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: held, finalizers: [example.com/hold]}}",
    )?;
    same(host, "create -f held.yaml")?;
    same(host, "delete configmap/held --timeout=100ms")?
        .expect(1, &["timed out waiting for the condition on configmaps/held"])?;
    same(host, "delete configmap/held --wait=false")?.expect(0, &[]).map(drop)
}

fn bad_input(host: &Host) -> Result<()> {
    let good = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: good}\n---\n";
    host.write("syntax.yaml", format!("{good}kind: ConfigMap\n data: a: b\n"))?;
    kontiki(host, "apply -f syntax.yaml")?
        .expect(1, &["\"syntax.yaml\" (document 2 at line 5)", "line 6"])?;
    kontiki(host, "get configmap/good")?.expect(1, &["NotFound"])?;
    let bad = [
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: typo}, dat: {}}",
        "{apiVersion: v1, kind: Service, metadata: {name: port}, spec: {ports: [{port: 70000}]}}",
        "{apiVersion: v1, kind: Gadget, metadata: {name: unknown}}",
        "{apiVersion: v1, kind: Pod, metadata: {name: twice}, spec: {schedulerName: none, \
         containers: [\n\
         {name: a, image: a, env: [{name: A, value: a}, {name: A, value: b}]}]}}",
    ];
    host.write("fields.yaml", format!("{good}{}", bad.join("\n---\n")))?;
    let errors = [
        "(document 2 at line 5)",
        "unknown field \"dat\"",
        "spec.ports[0].port",
        "no matches for kind \"Gadget\"",
    ];
    same(host, "apply -f fields.yaml")?
        .expect(1, &errors)?
        .expect(1, &["configmap/good created", "pod/twice created"])?;
    kontiki(host, "apply -f setup.yaml -n theirs")?
        .expect(1, &["does not match the namespace \"theirs\""])
        .map(drop)
}

fn server_side(host: &Host) -> Result<()> {
    let data = |data: &str| {
        host.write(
            "map.yaml",
            format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: map}}, data: {data}}}"),
        )
    };
    data("{a: a, b: b}")?;
    kubectl(host, "apply -f map.yaml")?.expect(0, &[])?;
    data("{b: b, c: c}")?;
    kontiki(host, "apply -f map.yaml --server-side")?
        .expect(0, &["configmap/map serverside-applied"])?;
    kontiki(host, "get -o jsonpath={.data} configmap/map")?.expect(0, &[r#"{"b":"b","c":"c"}"#])?;
    data("{b: other}")?;
    kontiki(host, "apply -f map.yaml --server-side --field-manager=other")?
        .expect(1, &["conflict"])?;
    kontiki(host, "apply -f map.yaml -o jsonpath={.data}")?
        .expect(0, &[r#"{"b":"other"}"#])
        .map(drop)
}

fn many(host: &Host) -> Result<()> {
    let map = |index, value| {
        format!(
            r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"m{index}"}},"data":{{"a":"{value}"}}}}"#
        )
    };
    for (count, value, operations) in [
        (100, "a", ["created"; 2]),
        (150, "b", ["configured", "created"]),
        (150, "b", ["unchanged"; 2]),
    ] {
        host.write("many.json", (0..count).map(|index| map(index, value)).collect::<String>())?;
        let expected: String = (0..count)
            .map(|index| format!("configmap/m{index} {}\n", operations[index / 100]))
            .collect();
        kontiki(host, "apply -f many.json")?.expect(0, &[&expected])?;
    }
    kontiki(host, "delete -f many.json")?.expect(0, &["configmap \"m149\" deleted"]).map(drop)
}
