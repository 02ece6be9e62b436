import CRDT
import Engine
import Gossip
import ServiceKit

extension NodeCore {
    /// One request of a burst, which is a batch of similar requests. `body` is a range in the input's bytes.
    package typealias BurstItem = (id: RequestID, body: Range<Int>)

    /// An input to the core. Its bytes are passed separately, as a borrowed span.
    package enum Input: Sendable {
        /// The time requested by `Effect.wake` has come. Extra ticks are harmless.
        case tick
        /// A client request; the bytes are its body. `after` is the client's causal token (`Hypha-Clock`): the request
        /// waits until this node has applied the writes that it names, or times out. The response to a write waits
        /// until as many nodes have the write as `ack` requires.
        case request(RequestID, Request, by: Credential, after: CompactVector? = nil, ack: AckLevel = .local)
        /// Several writes to the same route, from one or more clients. Each gets, in order, the response of a `request`
        /// without a causal token. The per-input work is done once for all of them, and so is the request to the peers
        /// to confirm them. While a client waits for a response, all of its bursts must have the same level.
        case burst(Request, by: Credential, [BurstItem], ack: AckLevel = .local)
        /// The client has disconnected. Ignored if the request already has a response.
        case requestAbandoned(RequestID)
        /// The client has closed its sending side, and may be gone. It can still read.
        case requestClosing(RequestID)
        /// A client connected to `/ws`. If the core refuses it, the session stays unknown and its input is dropped.
        case sessionOpened(SessionID, by: Credential)
        /// A client on `/ws` has re-authenticated. `ref` is JSON that the reply repeats.
        case sessionAuthenticated(SessionID, Credential.Identity, ref: [UInt8]? = nil)
        /// Operations of NATS clients; ranges point into the bytes.
        case subjects(SubjectInput)
        /// A client sent one text message, which is the bytes.
        case sessionText(SessionID)
        /// A client sent one binary message, which is the bytes. Only model gateways may.
        case sessionBinary(SessionID)
        /// A client's connection is gone.
        case sessionClosed(SessionID)
        /// The result of `Effect.notify`: all data for the client has left this process.
        case sessionEmptied(SessionID)
        /// The client reads too slowly, so the server has dropped its pending messages and removed it from its
        /// broadcast channel. `mark` identifies the last broadcast that it received in full; nil if it has received
        /// none since it joined the channel.
        case sessionOverran(SessionID, mark: UInt64?)
        /// A datagram arrived; the bytes are its content.
        case datagram(from: Address)
        /// A TCP connection to a peer is established. `dialled` is the address of its `Effect.dial`; nil if the peer
        /// dialled. `key` is the cluster key that authenticated both ends; nil for a link without one.
        case linkOpened(LinkID, dialled: Address?, key: ClusterKey.ID? = nil)
        /// The address at which peers reach this node. A node that listens on all interfaces cannot know it otherwise.
        case reached(at: Address)
        /// `Effect.dial` failed. `isRefused` means that the listener there has none of this node's keys.
        case dialFailed(Address, isRefused: Bool = false)
        /// A complete frame arrived on a link; the bytes are its body without the length.
        case linkFrame(LinkID)
        /// The link's send buffer has drained to less than 64 KiB.
        case linkDrained(LinkID)
        /// Either side has closed the link.
        case linkClosed(LinkID)
        /// The seed names now resolve to these addresses.
        case seeds([Address])
        /// The operator has changed settings that take effect without a restart.
        case settings(clusterSize: Int, clockWaitMs: UInt64, ackTimeoutMs: UInt64, isKeyOptional: Bool)
        /// For a tenant's core: the cluster keys from which its own keys are derived have changed.
        case keys(KeyRing)
        /// For a tenant's core: an operator has removed this node from the cluster.
        indirect case removed(RemovedNode)
        /// For a tenant's core: the roster of the cluster has changed.
        indirect case hosts(HostRoster)
        /// For a tenant's core: the prices of the cluster have changed.
        indirect case prices(ClusterPrices)
        /// The memory for documents and signals, or the space for blobs, that the other cores of this process use has
        /// changed.
        case neighbours(bytes: Int, blobBytes: Int)
        /// The fingerprints of the trusted keys from one source have changed. Open connections are authenticated again.
        case signers(SignerSource, Set<String>)
        /// The server has refused an invalid credential from this host.
        case authenticationFailed(host: String, reason: String)
        /// The server has spent this much processor time on an owner's requests. It affects only rate limits.
        case processorTime(Owner, microseconds: Int)
        /// Runs only the work that follows every input. Unlike `tick`, it does not run the timers of the membership.
        case backgroundWork
        /// Leave the cluster gracefully, then emit `Effect.left`.
        case leave
        /// This iteration of the event loop has no more inputs, so their writes can be committed together. Only a
        /// durable node needs it.
        case turnEnded
        /// The result of an `Effect.disk`.
        case disk(DiskResult)
        /// The result of an `Effect.archive`.
        indirect case archive(ArchiveResult)
        /// The result of an `Effect.blob`, or damage that a transfer has found.
        indirect case blob(BlobResult)
    }
}

extension NodeCore.Input {
    enum Connection: Hashable {
        case request(RequestID)
        case session(SessionID)
    }

    /// Whether the input's bytes come from a client, and may refer to blobs.
    @inline(__always) var hasClientJSON: Bool {
        switch self {
        case .request, .burst, .sessionText: true
        case .subjects(let input): input.storesEvents
        default: false
        }
    }

    /// Empty for an input that is never postponed.
    var connections: [Connection] {
        switch self {
        case .request(let id, let request, _, _, _): request.isAboutNode ? [] : [.request(id)]
        case .burst(_, _, let items, _): items.map { .request($0.id) }
        case .requestAbandoned(let id), .requestClosing(let id): [.request(id)]
        case .sessionOpened(let id, _), .sessionAuthenticated(let id, _, _), .sessionText(let id),
            .sessionBinary(let id),
            .sessionClosed(let id):
            [.session(id)]
        case .subjects(let input): [.session(input.session)]
        default: []
        }
    }
}
