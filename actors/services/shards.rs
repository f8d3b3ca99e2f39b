//! The service that runs this node's replicas and serves their files to peers.

use bytes::{Buf, Bytes};
use millpond::id::ShardId;

use super::Service;
use crate::inbound::PeerCall;
use crate::links::{Fault, Method};
use crate::listeners::http::admin;
use crate::messages::ReplicaMessage;
use crate::messages::append::AppendReply;
use crate::shards::copies::{blocks, source};
use crate::shards::{Shards, ShardsArguments, metrics};
use crate::site::Site;
use crate::site::folder::Folder;
use crate::site::registry::SharedRegistry;
use crate::supervision::{ChildSpec, ROOT, Restart};

pub fn service(site: &Site, registry: SharedRegistry) -> Service {
    metrics::register(&site.metrics, &site.board);
    let arguments = ShardsArguments { site: site.clone(), registry, writing: Folder::default() };
    let address = site.tree.seat("shards", Some(ROOT));
    Service::new("shards")
        .child(ChildSpec::new(&address, Restart::VITAL, move || (Shards, arguments.clone())))
        .routes(admin::shards::routes(site.clone()))
        .peer_method(Method::Append, site, append)
        .peer_method(Method::Manifest, site, |site, call| source::manifest(site, call.from, call.body, call.answer))
        .peer_method(Method::Chunk, site, |site, call| source::chunk(site, call.from, call.body, call.answer))
        .peer_method(Method::Block, site, |site, call| blocks::serve(site, &call.body, call.answer))
}

/// Proposes an entry that a peer has forwarded. The body is the shard id as a little-endian `u32`, followed by the command.
fn append(site: &Site, PeerCall { mut body, answer, .. }: PeerCall) {
    if body.len() < 4 {
        answer.send(Err(Fault::application(Bytes::from_static(b"the forwarded entry has no shard id"))));
        return;
    }
    let shard = ShardId(body.get_u32_le());
    if shard == ShardId::METADATA {
        answer.send(Err(Fault::application(Bytes::from_static(b"the metadata group does not store records"))));
        return;
    }
    // If the replica is not running, the reply is dropped, which tells the peer that the outcome is unknown.
    let reply = AppendReply::peer(answer);
    if let Some(replica) = site.board.shards().replica(shard) {
        let _ = replica.cast(ReplicaMessage::Append { payload: body, reply });
    }
}
