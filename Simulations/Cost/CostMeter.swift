/// The traffic and membership counters of a `CostWorld` since their last reset.
struct CostMeter {
    /// The number of datagrams sent, and their payload bytes.
    var datagrams = 0
    var datagramBytes = 0
    /// The number of dropped datagrams.
    var lost = 0
    /// The number of frames written to links, and their bytes including the 4-byte length prefix.
    var frames = 0
    var frameBytes = 0
    /// The same counts for only the frames that carry log entries.
    var factFrames = 0
    var factFrameBytes = 0
    var links = 0
    /// The number of inputs given to the gossip layer.
    var inputs = 0
    /// The number of times that a peer has declared a running member dead.
    var falseBeliefs = 0
    /// The incarnations that some peer has declared dead while they were running.
    var falseDeaths: Set<MemberIncarnation> = []
    /// The incarnations that some peer has suspected.
    var suspicions: Set<MemberIncarnation> = []
    /// The suspected incarnations that were running.
    var falseSuspicions: Set<MemberIncarnation> = []
    /// The incarnations that members have started in order to refute an accusation.
    var refutations: Set<MemberIncarnation> = []

    struct MemberIncarnation: Hashable {
        let replica: UInt64
        let counter: UInt32
    }
}
