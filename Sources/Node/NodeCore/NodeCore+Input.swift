import CRDT
import Engine
import Gossip
import ServiceKit

extension NodeCore {
    /// An input to the core. Its bytes are passed separately, as a borrowed span.
    package enum Input: Sendable {
        /// The time requested by `Effect.wake` has come. Extra ticks are harmless.
        case tick
        /// A client request; the bytes are its body. `after` is the client's causal token (`Hypha-Clock`): the request
        /// waits until this node has applied the writes that it names, or times out. The response to a write waits
        /// until as many nodes have the write as `ack` requires.
        case request(RequestID, Request, by: Credential, after: CompactVector? = nil, ack: AckLevel = .local)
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
        /// A client sent one text message, which is the bytes. The core looks up its command, unless the server has.
        case sessionText(SessionID, Router.CommandEntry? = nil)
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
        /// The two ends of a link. A node that listens on all interfaces cannot know its address otherwise.
        indirect case reached(at: Address, from: Address)
        /// The machine's addresses have changed, and it no longer has those in `lost`.
        case networkChanged(lost: [Address])
        /// The system time was set, and is now this many milliseconds since the Unix epoch.
        case systemTime(wallMs: UInt64)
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
        /// Ends the batch, and runs only the work that follows every input. Unlike `tick`, it does not run the timers of the membership.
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
    package enum Connection: Hashable {
        case request(RequestID)
        case session(SessionID)
    }

    /// Whether the input's bytes come from a client, and may refer to blobs.
    @inline(__always) var hasClientJSON: Bool {
        switch self {
        case .request, .sessionText: true
        case .subjects(let input): input.storesEvents
        default: false
        }
    }

    /// Whether the input is a client's request or message, which `NodeCore.add` accepts.
    @inline(__always) package var joinsBatch: Bool {
        switch self {
        case .request, .sessionText, .sessionBinary, .subjects: true
        default: false
        }
    }

    /// Whether the server must complete the input's request (`Request.needsAttachment`).
    @inline(__always) package var needsAttachment: Bool {
        if case .request(_, let request, _, _, _) = self { request.needsAttachment } else { false }
    }

    /// Whether the input's handler has no access to a service's state, so that it needs no up-to-date index.
    @inline(__always) var isDirect: Bool {
        switch self {
        case .request(_, let request, _, _, _): request.directHandler != nil
        case .sessionText(_, let command): command?.isDirect ?? false
        default: false
        }
    }

    /// Nil for an input that is never postponed.
    package var connection: Connection? {
        switch self {
        case .request(let id, let request, _, _, _): request.isAboutNode ? nil : .request(id)
        case .requestAbandoned(let id), .requestClosing(let id): .request(id)
        case .sessionOpened(let id, _), .sessionAuthenticated(let id, _, _), .sessionText(let id, _),
            .sessionBinary(let id), .sessionClosed(let id):
            .session(id)
        case .subjects(let input): .session(input.session)
        default: nil
        }
    }
}
