//! The commands that need no manifest, compared with kubectl where it has the same behaviour.

use std::{
    fs::{self, File},
    os::unix::fs::{MetadataExt, chown},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_chaos_tests::host::Host;
use serde_json::{Value, json};

use super::{Run, kontiki, kubectl, kubectl::same, split_arguments};

pub fn commands_match(host: &Host) -> Result<()> {
    host.up(&[])?;
    host.write("files/text", "one\r\ntwo\n")?;
    host.write("files/binary", [0xff_u8, 0, 1].repeat(50_000))?;
    host.write("env", "\u{feff}A=\"b c\"\r\n# comment\r\n\r\n  D=e=f\r\n")?;
    for namespace in ["ours", "theirs"] {
        kontiki(host, &format!("create namespace {namespace}"))?.expect(0, &["created"])?;
        kubectl(
            host,
            &format!("create cronjob report --image=tiny:1 --schedule=@yearly -n {namespace}"),
        )?
        .expect(0, &[])?;
    }
    for line in include_str!("imperative.txt").lines().skip(1) {
        let (code, line) = line.split_once(' ').context("no command")?;
        same(host, line)?.expect(code.parse()?, &[]).context(line)?;
    }
    for (ours, theirs) in content(host, "ours")?.into_iter().zip(content(host, "theirs")?) {
        ensure!(ours == theirs, "the objects differ:\n{ours}\n{theirs}");
    }
    // kubectl repeats a row for each role that grants it.
    let [ours, theirs] = [kontiki, kubectl].map(|run| {
        let listed = run(host, "auth can-i --list --as=ann")?.expect(0, &["/version"])?;
        anyhow::Ok(
            listed.stdout.lines().map(str::to_owned).collect::<std::collections::BTreeSet<_>>(),
        )
    });
    ensure!(ours? == theirs?, "the allowed actions differ");
    kontiki(host, "label configmaps --selector= a=b")?.expect(1, &["blank"])?;
    kontiki(host, "-n ours create role a --verb=*")?
        .expect(1, &["kubectl -n ours create role a '--verb=*'"])?;
    taint(host).context("taint")?;
    edit(host).context("edit")?;
    run_and_copy(host).context("run and cp")?;
    credential_plugin(host).context("credential plugin")
}

fn content(host: &Host, namespace: &str) -> Result<Vec<Value>> {
    let line = format!(
        "deploy/web cm/settings secret/login ing/web svc/web svc/other hpa/web cronjob/report -n \
         {namespace}"
    );
    let mut objects: Vec<Value> =
        serde_json::from_value(host.kubectl()?.get(&split_arguments(&line))?["items"].take())?;
    for object in &mut objects {
        object["status"].take();
        object["metadata"]["annotations"]["deployment.kubernetes.io/revision"].take();
        object["metadata"] =
            json!([object["metadata"]["labels"], object["metadata"]["annotations"]]);
    }
    Ok(objects)
}

fn taint(host: &Host) -> Result<()> {
    for run in [kontiki, kubectl] {
        for (change, code, text) in [
            ("a=b:NoSchedule", 0, "node/agent-1 tainted"),
            ("a=c:NoSchedule", 1, "--overwrite is false"),
            (
                "a=c:NoSchedule --overwrite -o jsonpath={.spec.taints}",
                0,
                r#"[{"effect":"NoSchedule","key":"a","value":"c"}]"#,
            ),
            ("a:Never", 1, "invalid taint"),
            ("a-", 0, "node/agent-1 untainted"),
            ("a-", 1, "not found"),
        ] {
            run(host, &format!("taint nodes agent-1 {change}"))?.expect(code, &[text])?;
        }
    }
    Ok(())
}

fn edit(host: &Host) -> Result<()> {
    let edit = |editor: &str| {
        let mut command = host.command(&split_arguments("edit deployment/web -n ours"));
        let program = command.get_program().to_owned();
        Run::capture(
            command
                .env("KUBE_EDITOR", editor)
                .env("KONTIKI", program)
                .env("TMPDIR", host.directory()),
        )
    };
    edit("true")?.expect(0, &["no changes made"])?;
    edit(
        "\"$KONTIKI\" set image deployment/web my-web=web:9 -n ours; sed -i 's/Limit: 10/Limit: \
         4/'",
    )?
    .expect(0, &["web edited"])?;
    // The first pass writes an invalid value, and the second corrects it.
    edit("sed -i 's/Limit: -1/Limit: 5/; s/Limit: 4/Limit: -1/'")?
        .expect(0, &["is invalid", "web edited"])?;
    kontiki(host, "get deployment/web -n ours -o yaml")?
        .expect(0, &["revisionHistoryLimit: 5", "image: web:9"])?;
    let failed = edit("sed -i 's/name: web$/name: renamed/'")?.expect(1, &["cannot be changed"])?;
    let copy = failed.stderr.split('"').nth(1).context("no copy is named")?;
    ensure!(fs::read_to_string(copy)?.contains("name: renamed"));
    Ok(())
}

fn run_and_copy(host: &Host) -> Result<()> {
    let script = File::open(host.write("script", "echo $((6 * 7)); exit 3\n")?)?;
    let run = "run once --image=tiny:1 --restart=Never --rm --command";
    Run::capture(host.command(&split_arguments(&format!("{run} -i -- sh"))).stdin(script))?
        .expect(3, &["42\npod \"once\" deleted"])?;
    kontiki(host, &format!("{run} --attach -- echo early"))?.expect(0, &["early\n"])?;
    kontiki(host, "get pod once")?.expect(1, &["not found"])?;

    for line in [
        "run box --image=tiny:1 --command -- sleep 3600",
        "wait pod/box --for=condition=Ready --timeout=2m",
        "cp files box:/data",
        "cp env default/box:/data --no-preserve",
        "exec box -- ln /data/text /data/hard",
        "exec box -- ln -s text /data/soft",
        "cp box:/data/env single",
    ] {
        kontiki(host, line)?.expect(0, &[]).context(line)?;
    }
    kontiki(host, "cp box:/data copy")?.expect(0, &["skipping copy/soft"])?;
    kontiki(host, "cp box:/absent single")?.expect(1, &["No such file"])?;
    kontiki(host, "cp files box:/absent/a")?.expect(1, &["No such file"])?;
    for (original, copy) in [
        ("files/binary", "copy/binary"),
        ("files/text", "copy/hard"),
        ("files/text", "copy/text"),
        ("env", "single"),
    ] {
        ensure!(
            fs::read(host.directory().join(original))? == fs::read(host.directory().join(copy))?,
            "{copy} differs"
        );
    }
    copy_keeps_owners_and_modes(host)
}

fn copy_keeps_owners_and_modes(host: &Host) -> Result<()> {
    host.write("site/uploads/page", "new")?;
    for line in [
        "exec box -- mkdir -m 1777 /www /www/uploads",
        "exec box -- chown -R 7 /www",
        "cp site/. box:/www",
    ] {
        kontiki(host, line)?.expect(0, &[]).context(line)?;
    }
    kontiki(host, "exec box -- stat -c %a,%u /www /www/uploads")?
        .expect(0, &["1777,7\n1777,7\n"])?;

    let local = host.write("download/uploads/page", "old contents")?;
    chown(&local, Some(7), None)?;
    kontiki(host, "cp box:/www download")?.expect(0, &[])?;
    ensure!(fs::read(&local)? == b"new" && local.metadata()?.uid() == 7, "{:?}", local.metadata());
    Ok(())
}

fn credential_plugin(host: &Host) -> Result<()> {
    const VERSION: &str = "client.authentication.k8s.io/v1beta1";
    let mut config: Value = serde_json::from_str(
        &host.kontiki(&split_arguments("config view --minify --raw -o json"))?,
    )?;
    let user = std::mem::replace(
        &mut config["users"][0]["user"],
        json!({"exec": {"apiVersion": VERSION, "command": "cat", "args": ["credential"]}}),
    );
    host.write("plugin", config.to_string())?;
    let provide = |status: Value| {
        host.write(
            "credential",
            json!({"apiVersion": VERSION, "kind": "ExecCredential", "status": status}).to_string(),
        )
    };

    provide(json!({
        "token": host.kontiki(&split_arguments("create token default --duration=10m -n ours"))?,
    }))?;
    kontiki(host, "get nodes --kubeconfig=plugin")?
        .expect(1, &["system:serviceaccount:ours:default"])?;
    let pem = |field: &str| {
        anyhow::Ok(String::from_utf8(
            BASE64_STANDARD.decode(user[field].as_str().unwrap_or_default())?,
        )?)
    };
    provide(json!({
        "clientCertificateData": pem("client-certificate-data")?,
        "clientKeyData": pem("client-key-data")?,
    }))?;
    kontiki(host, "get nodes --kubeconfig=plugin")?.expect(0, &["agent-1"])?;
    kontiki(host, "member list --kubeconfig=plugin")?.expect(0, &["leader"]).map(drop)
}

/// Both programs change the same two merged files, one after the other.
pub fn contexts(host: &Host) -> Result<()> {
    let mut transcripts = Vec::new();
    for program in [host.command(&[]).get_program().to_owned(), host.kubectl()?.program.into()] {
        let first = host.write(
            "first",
            "\u{feff}contexts:\r\n- {name: a, context: {cluster: c, user: u}}\r\n",
        )?;
        let second = host.write(
            "second",
            "contexts: [{name: b, context: {cluster: c, user: u}}]\n\
             users: [{name: u, user: {token: t}}]",
        )?;
        let paths = std::env::join_paths([first, second])?;
        let mut transcript = String::new();
        for line in [
            "current-context",
            "use-context absent",
            "use-context b",
            "set-context --current --namespace=no",
            "get-contexts --kubeconfig=second -o name",
            "set-context new --cluster=c --user=u",
            "rename-context b a",
            "rename-context b renamed",
            "delete-context a",
            "get-contexts",
            "view -o jsonpath={.users}",
            "view --raw -o jsonpath={.users}",
        ] {
            let mut command = Command::new(&program);
            let run = Run::capture(
                command
                    .arg("config")
                    .args(split_arguments(line))
                    .env("KUBECONFIG", &paths)
                    .current_dir(host.directory()),
            )?;
            transcript += &format!("{line}: {:?}\n{}\n", run.code, run.stdout);
        }
        transcripts.push(transcript);
    }
    ensure!(transcripts[0] == transcripts[1], "{}", transcripts.join("\nkubectl:\n"));
    Ok(())
}
