import CRDT
import Engine
import Gossip

extension NodeCore {
    /// One request of a burst, and where its body lies in the bytes of the input.
    package typealias BurstItem = (id: RequestID, body: Range<Int>)

    /// What can happen to a node. Bytes that belong to an input are passed beside it, as a span that is only lent.
    package enum Input: Sendable {
        /// The moment asked for by `Effect.wake` has come (or any other moment: ticks are never harmful).
        case tick
        /// A client asks; the bytes are the request's body. `after` is the client's causal token: the request is answered once
        /// this node has read as far, or cannot wait any longer. A write is answered once it has reached `ack`.
        case request(RequestID, Request, by: Claim, after: CompactVector? = nil, ack: AckLevel = .local)
        /// Several clients ask for the same write at once, or one does so several times. Each gets the answer that a `request`
        /// without a token or a level would get, in order. The rest of an input's work is done once for all of them.
        case burst(Request, by: Claim, [BurstItem])
        /// The client that made a request is gone; ignored if it was answered.
        case requestAbandoned(RequestID)
        /// The client that made a request sends no more, and may be gone. It can still read.
        case requestClosing(RequestID)
        /// A client connected to `/ws`. If the core refuses it, the session stays unknown and its input is dropped.
        case sessionOpened(SessionID, by: Claim)
        /// A client on `/ws` has proven anew who it is. `ref` stands in the answer, as JSON.
        case sessionAuthenticated(SessionID, Credential, ref: [UInt8]? = nil)
        /// What clients of NATS do; ranges point into the bytes.
        case subjects(SubjectInput)
        /// A client sent one text message, which is the bytes.
        case sessionText(SessionID)
        /// A client's connection is gone.
        case sessionClosed(SessionID)
        /// Answers `Effect.notify`: what was sent to the client has left this process.
        case sessionEmptied(SessionID)
        /// The client reads too slowly: it is off its channel, and what it was owed is dropped. `mark` is that of the last
        /// broadcast that it got whole, nil if there was none since it was tuned.
        case sessionOverran(SessionID, mark: UInt64?)
        /// A datagram came, which is the bytes.
        case datagram(from: Address)
        /// A TCP connection to a peer stands. `dialled` is the address of the `Effect.dial` it answers, nil if the
        /// other side dialled.
        /// `key` is the cluster key that both ends have proven to have; nil for a link without.
        case linkOpened(LinkID, dialled: Address?, key: ClusterKey.ID? = nil)
        /// Peers reach this node at this address; needed while it listens on all addresses and knows none of its own.
        case reached(at: Address)
        /// `Effect.dial` came to nothing. `isRefused`: somebody listens there who has none of this node's keys.
        case dialFailed(Address, isRefused: Bool = false)
        /// One whole frame came over a link; the bytes are its body without the length.
        case linkFrame(LinkID)
        /// What was written to a link has left this process (less than 64 KiB still wait).
        case linkDrained(LinkID)
        /// The link is gone, from whichever side.
        case linkClosed(LinkID)
        /// The names of the seeds have these addresses now.
        case seeds([Address])
        /// The operator has changed settings that count without a restart.
        case settings(clusterSize: Int, clockWaitMs: UInt64, ackTimeoutMs: UInt64, isKeyOptional: Bool)
        /// The keys have changed from which those of this core are derived: a tenant's.
        case keys(KeyRing)
        /// An operator has removed this node, and so its core of this tenant.
        indirect case removed(RemovedNode)
        /// These are now the fingerprints of the trusted keys from one source. Connections are checked again.
        case signers(SignerSource, Set<String>)
        /// The shell has refused a false credential from this host, for this reason.
        case authenticationFailed(host: String, reason: String)
        /// Leave the cluster in good order, then emit `Effect.left`.
        case leave
        /// All inputs of this turn of the loop were given: what they wrote may go to the disk together. Only a durable
        /// node needs it.
        case turnEnded
        /// What became of an `Effect.disk`.
        case disk(DiskResult)
    }
}
