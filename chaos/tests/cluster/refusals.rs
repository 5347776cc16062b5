//! Tests settings and conditions with which a node does not start. It must name the problem and a solution in
//! one line, and its exit code must say whether to try again. Also tests a node that would join the wrong
//! cluster.

use std::time::Duration;

use anyhow::Result;
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::process::run_to_end;
use starling_chaos::scenarios::STOP_LIMIT;
use starling_chaos::site::TestPaths;

use crate::site;

/// Exit code of a node that a service manager should restart, since the problem may pass.
const TRY_AGAIN: i32 = 1;
/// Exit code of a node that should not be restarted, since an operator has to change its settings.
const CHANGE_SETTINGS: i32 = 2;
const REFUSAL_LIMIT: Duration = Duration::from_secs(30);
const FREE_PORTS: [&str; 8] =
    ["--rest-port", "0", "--grpc-port", "0", "--metrics-port", "0", "--peer-port", "0"];

/// Starts a node that must exit with this code, and returns its output.
async fn refused(site: &TestPaths, expected: i32, args: &[&str]) -> Result<String> {
    let (code, output) = run_to_end(site, &[&["serve"], args].concat(), REFUSAL_LIMIT).await?;
    assert_eq!(code, Some(expected), "it said: {output}");
    Ok(output)
}

#[tokio::test]
async fn an_unknown_key_is_refused_with_the_nearest_right_one() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("starling.toml");
    std::fs::write(&file, "grcp_port = 9001\n")?;
    let output = refused(&site()?, CHANGE_SETTINGS, &["--config", file.to_str().unwrap()]).await?;
    assert!(output.contains("grcp_port") && output.contains("grpc_port"), "{output}");
    Ok(())
}

#[tokio::test]
async fn a_port_in_use_is_named() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let taken = std::net::TcpListener::bind("127.0.0.1:0")?;
    let port = taken.local_addr()?.port().to_string();
    let data = folder.path().join("data");
    let args = ["--data-dir", data.to_str().unwrap(), "--rest-port", "0", "--grpc-port", &port];
    let output =
        refused(&site()?, TRY_AGAIN, &[&args[..], &["--metrics-port", "0", "--peer-port", "0"]].concat())
            .await?;
    assert!(output.contains(&port) && output.contains("grpc"), "{output}");
    Ok(())
}

#[tokio::test]
async fn a_second_process_on_one_data_directory_is_refused() -> Result<()> {
    let site = site()?;
    let mut cluster = TestCluster::start(&site, ClusterConfig::patient(), 1).await?;
    let data = cluster.node(0).spec().home.join("data");
    let output =
        refused(&site, TRY_AGAIN, &[&["--data-dir", data.to_str().unwrap()], &FREE_PORTS[..]].concat())
            .await?;
    assert!(output.contains(data.to_str().unwrap()) && output.contains("in use"), "{output}");
    assert!(cluster.node(0).is_running());
    assert!(!cluster.status_of(0).await?.cluster_id.is_empty());
    Ok(())
}

#[tokio::test]
async fn a_data_directory_that_cannot_be_used_is_named() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("file");
    std::fs::write(&file, "in the way")?;
    let output =
        refused(&site()?, TRY_AGAIN, &[&["--data-dir", file.to_str().unwrap()], &FREE_PORTS[..]].concat())
            .await?;
    assert!(output.contains(file.to_str().unwrap()), "{output}");
    Ok(())
}

#[tokio::test]
async fn without_onnx_runtime_it_lists_where_it_looked() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let nowhere = TestPaths { onnxruntime: Some(folder.path().join("missing.so")), ..site()? };
    let data = folder.path().join("data");
    let output = refused(
        &nowhere,
        CHANGE_SETTINGS,
        &[&["--data-dir", data.to_str().unwrap()], &FREE_PORTS[..]].concat(),
    )
    .await?;
    assert!(output.contains("ORT_DYLIB_PATH") && output.contains("missing.so"), "{output}");
    Ok(())
}

#[tokio::test]
async fn a_node_that_others_reach_joins_them_by_their_secret() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    let here = ["--data-dir", data.to_str().unwrap(), "--host", "0.0.0.0", "--advertise", "192.0.2.1"];
    let args = [&here[..], &["--join", "127.0.0.1:1"], &FREE_PORTS[..]].concat();
    let output = refused(&site()?, CHANGE_SETTINGS, &args).await?;
    assert!(output.contains("--secret-file") && output.contains("--insecure"), "{output}");
    Ok(())
}

#[tokio::test]
async fn a_member_of_another_cluster_is_refused_and_changes_nothing() -> Result<()> {
    let site = site()?;
    let mut home = TestCluster::start(&site, ClusterConfig::patient(), 1).await?;
    let mut other = TestCluster::start(&site, ClusterConfig::patient(), 1).await?;
    let home_id = home.status_of(0).await?.cluster_id;
    let other_id = other.status_of(0).await?.cluster_id;
    assert_ne!(home_id, other_id);

    // The node is told to join a member of another cluster, but must stay in its own.
    assert!(other.node(0).terminate(STOP_LIMIT).await?.success());
    let ports = other.node(0).ports();
    let stranger = home.node(0).peer().to_string();
    other.start_again(0, ports, Some(&stranger)).await?;
    match other.node(0).ready(START_LIMIT).await {
        Ok(()) => assert_eq!(other.status_of(0).await?.cluster_id, other_id),
        Err(_) => assert_eq!(other.node(0).ended(REFUSAL_LIMIT).await?.code(), Some(2)),
    }
    let status = home.status_of(0).await?;
    assert_eq!((status.cluster_id, status.voters.len(), status.learners.len()), (home_id, 1, 0));
    assert!(home.node(0).is_running());
    Ok(())
}
