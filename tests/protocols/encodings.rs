//! Text listeners whose senders do not use UTF-8.

use millpond_testbed::ports::exchange;
use tokio::net::UdpSocket;

use super::{Gelf, JsonLines, Syslog, SyslogUdp, prepare_with_listeners};
use crate::harness::{WAIT_TIMEOUT, metric, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_converts_its_encoding_and_without_one_reports_invalid_text() {
    let (mut world, ports) = prepare_with_listeners(1, "", &[]);
    let listeners = [(Syslog, "gbk"), (SyslogUdp, "shift_jis"), (JsonLines, "shift_jis")]
        .map(|(protocol, encoding)| format!("{}encoding = \"{encoding}\"\n", ports.listener(protocol)));
    world.cluster.set_settings(&format!("{}{}", listeners.concat(), ports.listener(Gelf))).unwrap();
    world.start_all().await;
    let syslog = b"8 <14>\xd6\xa7\xb8\xb6<14>\xca\xa7\xb0\xdc\n<14>1 - - - - - - \xef\xbb\xbf\xc3\xa9\n";
    exchange(&ports.address(Syslog, 1), syslog).await.unwrap();
    exchange(&ports.address(JsonLines, 1), b"{\"message\":\"\x8b\x40\x94\x5c\"}\n").await.unwrap();
    exchange(&ports.address(Gelf, 1), b"{\"short_message\":\"caf\xe9\"}\0").await.unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(b"<14>\x95\x5c\x8e\xa6", ports.address(SyslogUdp, 1)).await.unwrap();
    wait_until("all records are stored and the warning is logged", WAIT_TIMEOUT, || async {
        let (lines, log) = (world.leader_lines(1, 0).await, world.cluster.nodes[0].log_tail());
        let holds = lines == ["支付", "失败", "é", "機能", "café", "表示"] && log.contains("set `encoding`");
        holds.then_some(()).ok_or(format!("{lines:?} {log}"))
    })
    .await;
    for (protocol, expected) in [("gelf", 1), ("syslog", 0), ("json-lines", 0)] {
        let name =
            format!(r#"millpond_ingest_repaired_records_total{{protocol="{protocol}",reason="invalid_encoding"}}"#);
        assert_eq!(metric(&world, 1, &name).await, expected, "{protocol}");
    }
}
