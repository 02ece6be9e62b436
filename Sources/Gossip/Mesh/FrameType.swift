extension Frame {
    /// The type of a frame. All numbers are declared here, so that the compiler refuses a duplicate.
    /// Earlier releases have used 43 and 64 to 68.
    package enum FrameType: UInt8, Sendable {
        // MARK: Handled by this module

        /// The first frame of each side: its identity, its protocol versions, and its version vector (`Hello`).
        case hello = 1
        /// A table of members, as `Membership.encodeTable` writes it.
        case table = 2
        /// Entries of logs.
        case entries = 3
        /// A report of the sender's version vector, with a lower bound for the timestamps of its future entries. It
        /// lists the logs that changed since the last report or, with a flag, all logs and their running hashes.
        case have = 4
        /// Requests missing entries. Contains a flag that asks for a snapshot instead, the sender's version vector, and
        /// a second vector for the contiguous entries in its reorder buffer.
        case want = 5
        /// Ends the transfer of missing entries that `want` requested. Contains the sender's full version vector.
        case done = 6
        /// A liveness probe, used when datagrams get no response.
        case ping = 7
        /// The response to `ping`.
        case pong = 8
        /// Requests a report as soon as the receiver has applied the entries in the enclosed version vector.
        case confirm = 10
        /// A chunk of a snapshot: state that can be merged.
        case snapshot = 11
        /// Hashes of the sender's state to compare with the receiver's.
        case stateHashes = 12
        /// The sender's cluster keys, and the salt and replay counter of its encrypted datagrams. Sent only on
        /// encrypted links.
        case keys = 13
        /// Ends a snapshot, and states how far the snapshot includes each log (`Heads`).
        case heads = 14
        /// The members that other nodes have replaced (`ReplacedMembers`).
        case replaced = 69
        /// The sender's `SkippedEntries`. It precedes any report that covers them.
        case skipped = 70
        /// One byte: the sender's new `ClusterVersion.active`. It precedes all frames in the formats of that version.
        case version = 71

        // MARK: Passed to the engine and its services as `Cluster.Effect.frame`

        /// The sender's sessions (`SessionList`).
        case presence = 16
        /// Messages about queue groups (`GroupMessage`).
        case groups = 17
        /// A request for a coordinator, or its response (`ForwardFrame`).
        case forward = 19
        /// A request to take over a coordinator's keys, or its response (`Handover`).
        case handover = 21
        /// The console's request for a node's view of the cluster, or that view (`ViewFrame`).
        case view = 22
        /// A request for a part of a peer's credits (`ShareRequest`).
        case creditShares = 23
        /// Interests and transient messages of NATS clients (`SubjectFrame`).
        case subjects = 24
        /// A request for the `MajorityLease`, or a grant.
        case lease = 25
        /// A request for archived events, or a page of them (`HistoryCopying`).
        case history = 26
        /// A request for a part of a peer's share of a budget (`SharesWanted`).
        case budgetShares = 27
        /// A search in a peer's archive, or its result (`BackgroundSearches`).
        case search = 30
        /// A request to confirm a write and its blobs, or a confirmation (`CopyFrame`).
        case blobCopies = 40
        /// The reservation of an id that a client has chosen (`IDReservations`).
        case idReservation = 41
        /// A request for a peer's last entry, or its response (`PeerWaits`).
        case readBarrier = 42
        /// The latest heartbeats of agents (`Heartbeats`).
        case heartbeats = 44
        /// The sender's clock, and how late its peers' frames reach it (`Pace`).
        case pace = 45
        /// The topic patterns to which the sender has subscribers (`TopicInterests`).
        case topicInterests = 46
        /// An event that is not stored (`LiveTopics`).
        case liveEvent = 47
        /// The system time of the sender's machine (`SystemTime`).
        case systemTime = 48
    }
}
