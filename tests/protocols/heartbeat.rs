//! Fluentd's UDP heartbeat at the address of a `forward` listener.

use millpond_testbed::encoders::IngestWireFormat;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::{Forward, body, prepare_with_listeners};
use crate::harness::{WAIT_TIMEOUT, wait_until};

async fn connected(address: &str) -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(address).await.unwrap();
    socket
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heartbeat_is_answered_with_one_byte_and_other_datagrams_are_not() {
    let (mut world, ports) = prepare_with_listeners(1, "", &[Forward]);
    world.start_all().await;
    // The listener has started once it has stored a record.
    ports
        .send(&world.client, IngestWireFormat::Forward, 1, body(IngestWireFormat::Forward, &["x".to_owned()]))
        .await
        .unwrap();
    let (other, fluentd) = (connected(&ports.address(Forward, 1)).await, connected(&ports.address(Forward, 1)).await);
    for datagram in [&b""[..], b"x", b"\0\0", &[0; 1_000]] {
        other.send(datagram).await.unwrap();
    }
    fluentd.send(b"\0").await.unwrap();
    let mut reply = [1; 16];
    let bytes = timeout(WAIT_TIMEOUT, fluentd.recv(&mut reply)).await.unwrap().unwrap();
    assert_eq!(reply[..bytes], [0]);
    assert!(other.into_std().unwrap().recv(&mut reply).is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_udp_listener_at_the_same_address_keeps_its_port_and_the_node_warns() {
    let (mut world, ports) = prepare_with_listeners(1, "", &[]);
    let forward = ports.listener(Forward);
    world.cluster.set_settings(&format!("{forward}{}", forward.replace("forward", "syslog-udp"))).unwrap();
    world.start_all().await;
    ports
        .send(&world.client, IngestWireFormat::Forward, 1, body(IngestWireFormat::Forward, &["fluent".to_owned()]))
        .await
        .unwrap();
    connected(&ports.address(Forward, 1))
        .await
        .send(&body(IngestWireFormat::Syslog, &["syslog".to_owned()]))
        .await
        .unwrap();
    wait_until("both records are stored and the warning is logged", WAIT_TIMEOUT, || async {
        let (lines, log) = (world.leader_lines(1, 0).await, world.cluster.nodes[0].log_tail());
        let holds = lines == ["fluent", "syslog"] && log.contains("UDP heartbeats are not answered");
        holds.then_some(()).ok_or(format!("{lines:?} {log}"))
    })
    .await;
}
