//! Tests `starling-chaos run` with one short seed, and `starling-jepsen run` as a user of a cluster runs it.

use std::path::Path;
use std::process::{Output, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::digits::MODEL;
use starling_chaos::run::{self, FaultKind, Options};
use starling_chaos::wait;
use starling_jepsen::checks::Conclusion;
use tokio::process::Command;

use crate::site;

/// A program next to the binary under test, with its configuration in `home`.
fn program(name: &str, home: &Path) -> Result<Command> {
    let mut command = Command::new(site()?.binary.with_file_name(name));
    command.env("XDG_CONFIG_HOME", home).env_remove("STARLING_TOKEN").env_remove("STARLING_SECRET_FILE");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    Ok(command)
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

#[tokio::test]
async fn a_short_seed_passes_and_its_history_can_be_judged_again() -> Result<()> {
    let site = site()?;
    let report = tempfile::tempdir()?;
    let models = site.models.join("../testdata");
    let input = report.path().join("row.json");
    std::fs::write(&input, "[[1, 2, 3]]")?;
    let options = Options {
        tls: Some(true),
        model: Some(models.join("identity_any_width.onnx")),
        input: Some(input),
        ..Options::one_fault_at_the_leader(FaultKind::BrokenLink)
    };
    let judgement = Box::pin(run::run(&site, &options, 1, report.path(), |_| ())).await?;
    if judgement.conclusion() != Conclusion::Passed {
        panic!("{judgement}\nreport: {}", report.keep().display());
    }
    for file in ["schedule.json", "report.html", "logs/node-3.log"] {
        assert!(std::fs::metadata(report.path().join(file))?.len() > 0, "{file}");
    }
    let mut check = program("starling-jepsen", report.path())?;
    let again = check.arg("check").arg(report.path().join("history.jsonl")).output().await?;
    assert!(again.status.success());
    assert_eq!(text(&again).trim_end(), judgement.to_string());
    Ok(())
}

#[tokio::test]
async fn a_fault_that_cannot_be_caused_is_refused_by_name() -> Result<()> {
    let folder = tempfile::tempdir()?;
    for (faults, reason) in
        [("kill,hanging-disk", "hanging-disk need a C compiler"), ("ring", "'ring' needs")]
    {
        let mut chaos = program("starling-chaos", folder.path())?;
        chaos.env("CC", folder.path().join("no-compiler")).args(["run", "--nodes", "3", "--faults", faults]);
        let refused = chaos.arg("--report").arg(folder.path()).output().await?;
        assert_eq!(refused.status.code(), Some(2));
        assert!(text(&refused).contains(reason), "{}", text(&refused));
    }
    Ok(())
}

#[tokio::test]
async fn a_run_with_the_users_login_leaves_the_cluster_as_it_was_even_after_ctrl_c() -> Result<()> {
    let site = site()?;
    let home = tempfile::tempdir()?;
    let secret = home.path().join("secret");
    let home = home.path();
    ensure!(program("starling", home)?.args(["secret", "new"]).arg(&secret).output().await?.status.success());
    let config = ClusterConfig::patient().arg("--secret-file", secret.display());
    let mut cluster = TestCluster::start(&site, config, 1).await?;
    let epoch = cluster.serve_digits("v1", &site.digits_v1()).await?;
    let server = format!("https://{}", cluster.node(0).grpc());
    let history = home.join("history.jsonl");
    let mut jepsen = program("starling-jepsen", home)?;
    jepsen.args(["run", "--servers", &server, "--clients", "2", "--for", "10m", "--history"]).arg(&history);

    let stranger = text(&jepsen.output().await?);
    assert!(stranger.contains("no server answers") && stranger.contains("certificate"), "{stranger}");
    let login = program("starling", home)?
        .env("STARLING_SECRET_FILE", &secret)
        .args(["login", &server])
        .output()
        .await?;
    ensure!(login.status.success(), "{}", text(&login));

    let running = jepsen.spawn()?;
    wait::until("a canary to run", START_LIMIT, || async {
        ensure!(std::fs::read_to_string(&history)?.contains("the canary is at step"), "none has begun");
        Ok(())
    })
    .await?;
    let pid = running.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)).context("it has ended")?;
    kill_process(pid, Signal::INT)?;
    let ended = running.wait_with_output().await?;
    assert_eq!(ended.status.code(), Some(130), "{}", text(&ended));
    assert!(text(&ended).contains("no check failed; not judged: (b), (c), (d), (e)"), "{}", text(&ended));

    let admin = cluster.admin()?;
    let routes: Vec<_> =
        admin.routes("").await?.into_iter().map(|route| (route.model, route.epoch)).collect();
    assert_eq!(routes, [(MODEL.to_owned(), epoch)]);
    let events = admin.events(0).await?;
    assert!(events.iter().any(|event| event.kind == "ModelDeleted" && event.principal != "local"));
    Ok(())
}
