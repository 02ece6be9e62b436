import CRDT
import Engine
import Gossip
import NodeCore
import Transport

/// A core with its own data directory and pending effects. A node has one for itself and one for each tenant of the
/// cluster; they share the sockets.
///
/// Tenants are therefore as isolated as separate clusters: no request of one tenant can reach the data of another.
final class Instance {
    /// The tenant's name; empty for the node's own core.
    let tenant: String
    /// The tenant's unique id (`TenantIdentity.id`), from which its keys, links and directory are derived; empty for
    /// the node's own core.
    let realm: String
    /// A number that is unique among the running instances; 0 for the node's own core.
    let number: UInt32
    let store: DurableStore?
    let blobs: BlobExecutor
    var core: NodeCore
    /// The pending effects of the latest inputs.
    var effects = Effects()
    /// When the core wants to be woken, in microseconds.
    var wake = UInt64.max
    /// The last loop iteration in which the core got `Input.backgroundWork` before the input of a client.
    var backgroundTurn: UInt64 = 0
    var hasLeft = false
    /// The last value of `NodeCore.Input.neighbours` that the core has received.
    var neighbours = (bytes: 0, blobBytes: 0)
    /// The version of the last `NodeCore.Input.prices`.
    var pricesVersion = 0

    init(
        tenant: String, realm: String, number: UInt32, store: DurableStore?, blobs: BlobExecutor,
        _ core: consuming NodeCore
    ) {
        (self.tenant, self.realm, self.number, self.store, self.blobs) = (tenant, realm, number, store, blobs)
        self.core = core
    }

    /// Releases the instance's files on a graceful stop.
    func close() {
        blobs.store.close()
        store?.close()
        (core.engine.kernel.settings.marker as? MarkerFile)?.remove()
    }

    /// Whether the core has had an input since its last `turnEnded`, which commits the writes of a durable node.
    private(set) var isInTurn = false

    /// Handles an input. Its effects are appended to `effects`.
    func handle(_ input: NodeCore.Input, _ bytes: RawSpan, at now: UInt64) {
        if case .turnEnded = input { isInTurn = false } else { isInTurn = true }
        core.handle(input, bytes, now: Instant(microseconds: now), into: &effects)
    }

    /// Like `handle`, but adds a request or a message to the core's batch.
    func take(_ input: NodeCore.Input, _ bytes: RawSpan, at now: UInt64) -> NodeCore.Progress {
        guard input.joinsBatch else {
            handle(input, bytes, at: now)
            return .unanswered
        }
        isInTurn = true
        return core.add(input, bytes, now: Instant(microseconds: now), into: &effects)
    }

    /// Whether the core needs another input before the event loop sleeps, to end its batch or to commit its writes.
    var isUnfinished: Bool { core.hasOpenBatch || isInTurn && store != nil }

    /// Maps a channel id of this core to one that is unique among all cores.
    func channel(_ id: ChannelID) -> ChannelID { ChannelID(number << 24 | id.rawValue) }

    /// Translates an effect of this core for the client side, which all cores share.
    func forClients(_ effect: Effect) -> Effect {
        guard number > 0 else { return effect }
        switch effect {
        case .setChannel(let session, let id): return .setChannel(session, id.map(channel))
        case .broadcast(let id, let range, let mark): return .broadcast(channel(id), range, mark: mark)
        case .closeChannel(let id): return .closeChannel(channel(id))
        default: return effect
        }
    }

    // MARK: - Keys and datagrams of tenants

    /// The five-byte prefix that identifies a tenant's datagrams: 0x74, which starts no other datagram in a cluster
    /// with keys, and four bytes of the hash of the tenant's id.
    static func mark(of realm: String) -> UInt64 {
        UInt64(0x74) | XXH64.hash(Array(realm.utf8).span.bytes) << 8 & 0xff_ffff_ff00
    }
    static let markBytes = 5

    /// Derives a tenant's keys from the cluster's keys. Every node computes the same ones.
    static func secrets(of realm: String, from secrets: Cluster.Secrets, _ library: OpenSSL) -> Cluster.Secrets {
        func derive(_ ring: KeyRing) -> KeyRing { ring.deriving { library.derive($0, for: "hypha tenant \(realm) 1") } }
        var derived = Cluster.Secrets(derive(secrets.ring), sealing: secrets.sealing, cipher: secrets.cipher)
        (derived.isDerived, derived.trial) = (true, secrets.trial)
        if let stored = secrets.trial?.stored { derived.trial?.stored = derive(stored) }
        return derived
    }
}

/// Starts the next iteration of the event loop at once if a core `isUnfinished`. Connections report some
/// inputs only while they are flushed. Their writes, and all output behind those, would otherwise wait for an unrelated timer.
final class LateInputs: LoopObserver {
    private let exist: () -> Bool

    init(_ exist: @escaping () -> Bool) { self.exist = exist }

    var deadline: UInt64 { exist() ? 0 : .max }

    func endTurn(now: UInt64) {}
}
