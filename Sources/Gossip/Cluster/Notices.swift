import CRDT

/// Ephemeral state that each node broadcasts about itself, such as its connected clients and their subscriptions.
///
/// Notices are not log entries. They lose their meaning when their node stops, so they are neither stored on disk nor
/// repaired from logs. Each node has one *series* per frame type: its full state at some point, followed by the changes
/// since then. In a small cluster, each node sends its notices directly to its peers. In a large one, neighbours relay
/// them, and keep them for members that join later.
struct Notices: Sendable {
    /// Identifies a series of notices: those of one frame type from one node.
    struct Key: Hashable, Comparable, Sendable {
        let origin: ReplicaID
        let type: UInt8

        static func < (a: Self, b: Self) -> Bool { (a.origin, a.type) < (b.origin, b.type) }
    }

    /// The notices of one frame type from one process: its full state at some point, and the changes since then. The
    /// epoch and nonce identify the process.
    struct Series: Sendable {
        var epoch: UInt64
        var nonce: UInt64
        /// The nonces of other processes with the same id and epoch whose series this one has replaced. Such processes
        /// exist when a node is started from a copy of its disk.
        var replaced: [UInt64] = []
        /// The sequence number of the latest change.
        var last: UInt64 = 0
        /// The full state that precedes `changes`; nil if `changes` starts at the first change.
        var whole: [[UInt8]]?
        var changes: [[[UInt8]]] = []
        /// Bytes of the whole state and of the changes.
        var wholeBytes = 0
        var changeBytes = 0
        var bytes: Int { wholeBytes + changeBytes }

        mutating func set(_ state: [[UInt8]], at number: UInt64) {
            (last, whole, changes) = (number, state, [])
            (wholeBytes, changeBytes) = (state.reduce(0) { $0 + $1.count }, 0)
        }

        mutating func add(_ change: [[UInt8]]) {
            last += 1
            changes.append(change)
            changeBytes += change.reduce(0) { $0 + $1.count }
        }

        /// The notices that follow `number`, starting with the full state if the changes do not reach back that far.
        func notices(_ key: Key, after number: UInt64) -> [Notice] {
            let first = last - UInt64(changes.count)
            var found: [Notice] = []
            func add(_ number: UInt64, _ bodies: [[UInt8]], isComplete: Bool) {
                found.append(
                    Notice(key: key, epoch: epoch, nonce: nonce, number: number, isComplete: isComplete, bodies: bodies)
                )
            }
            if let whole, number < first { add(first, whole, isComplete: true) }
            for (i, change) in changes.enumerated() where first + UInt64(i) >= number {
                add(first + UInt64(i) + 1, change, isComplete: false)
            }
            return found
        }
    }

    /// One notice.
    ///
    /// | field | bytes | |
    /// |---|---|---|
    /// | origin | 8 | the node that it is about |
    /// | epoch, nonce | varint, 8 | its start |
    /// | type | 1 | `Frame.FrameType` |
    /// | number | varint | counts the changes from 1 |
    /// | flags | 1 | bit 0: this is the whole state after that change |
    /// | bodies | varint length and bytes, to the end | the engine's payloads |
    struct Notice {
        let key: Key
        let epoch: UInt64
        let nonce: UInt64
        let number: UInt64
        let isComplete: Bool
        var bodies: [[UInt8]]

        init(key: Key, epoch: UInt64, nonce: UInt64, number: UInt64, isComplete: Bool, bodies: [[UInt8]]) {
            (self.key, self.epoch, self.nonce) = (key, epoch, nonce)
            (self.number, self.isComplete, self.bodies) = (number, isComplete, bodies)
        }

        init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
            let origin = try cursor.replica(bytes)
            (epoch, nonce) = (try cursor.varint(bytes), try cursor.u64(bytes))
            key = Key(origin: origin, type: try cursor.u8(bytes))
            guard Frame.FrameType.ofNode.contains(key.type) else { throw .badValue(field: "type") }
            number = try cursor.varint(bytes)
            guard number < VersionVector.sequences.upperBound else { throw .badValue(field: "number") }
            isComplete = try cursor.u8(bytes) & 1 == 1
            bodies = []
            while cursor.remaining > 0 {
                let body = try cursor.block(bytes, limit: Frame.maximumBytes)
                bodies.append(bytes.extracting(body).withUnsafeBytes { Array($0) })
            }
        }

        func encode(into out: inout [UInt8]) {
            out.append(replica: key.origin)
            out.append(varint: epoch)
            out.append(littleEndian: nonce)
            out.append(key.type)
            out.append(varint: number)
            out.append(isComplete ? 1 : 0)
            for body in bodies {
                out.append(varint: UInt64(body.count))
                out += body
            }
        }
    }

    /// The full state is resent once the changes exceed both this multiple of its size and `minimumChangeBytes`.
    private static let changesPerFullState = 2
    private static let minimumChangeBytes = 64 << 10
    /// The maximum size of the stored notices of one type from another node. Above it they are discarded, and that
    /// node's state stays incomplete until it resends all of it.
    private static let maximumBytes = 8 << 20
    /// Limits on the number of `Series` (one per node and frame type) and on their total size. Above them, notices from
    /// other nodes are not stored.
    private static let maximumSeries = 65_536
    private static let maximumTotal = 512 << 20
    /// The maximum length of `Series.replaced`. Once it is reached, only the process in the member table can replace
    /// the series.
    private static let maximumReplaced = 8
    private static let maximumExpired = 4_096

    private(set) var series: [Key: Series] = [:]
    /// The forgotten members whose series were dropped since this node last requested notices from a neighbour.
    var expired = Cache<ReplicaID, Void>(maximumCount: maximumExpired)
    /// The number of notices that were discarded because of a size limit.
    private(set) var refused = 0

    /// Bytes of all notices kept.
    private(set) var bytes = 0

    /// Whether the changes have grown large enough to be replaced by the full state.
    func isFullStateDue(_ key: Key) -> Bool {
        guard let known = series[key] else { return false }
        return known.changeBytes > max(known.wholeBytes * Self.changesPerFullState, Self.minimumChangeBytes)
    }

    /// Records a change of this node's own ephemeral state, and returns the notice to broadcast. With `isComplete`,
    /// `bodies` is the full state after the change.
    mutating func add(_ key: Key, _ bodies: [[UInt8]], isComplete: Bool, of me: Member) -> Notice {
        var own = remove(key) ?? Series(epoch: me.incarnation.epoch, nonce: me.nonce)
        if isComplete { own.set(bodies, at: own.last + 1) } else { own.add(bodies) }
        keep(own, key)
        return Notice(
            key: key, epoch: own.epoch, nonce: own.nonce, number: own.last, isComplete: isComplete, bodies: bodies)
    }

    /// Replaces the stored changes of this node's own ephemeral state with the current full state, and returns it as a
    /// notice. The sequence number does not advance.
    mutating func sum(_ key: Key, _ state: [[UInt8]], of me: Member) -> Notice {
        var own = series[key] ?? Series(epoch: me.incarnation.epoch, nonce: me.nonce)
        own.set(state, at: own.last)
        keep(own, key)
        return Notice(key: key, epoch: own.epoch, nonce: own.nonce, number: own.last, isComplete: true, bodies: state)
    }

    /// Adds a notice from another node. Returns whether it is new and directly follows the known series.
    ///
    /// Two clones of a node can send notices with the same epoch, and neither is newer. If each could replace the
    /// other's series, their notices would be relayed forever. A process whose series was replaced is therefore
    /// accepted again only if `isPresent`, which means that the member table lists it.
    mutating func take(_ notice: Notice, isPresent: Bool = false) -> Bool {
        var (known, replaced) = (series[notice.key], [UInt64]())
        if let old = known, old.epoch != notice.epoch || old.nonce != notice.nonce {
            guard old.epoch <= notice.epoch else { return false }
            if old.epoch == notice.epoch {
                let isFirst = !old.replaced.contains(notice.nonce) && old.replaced.count < Self.maximumReplaced
                guard isFirst || isPresent else { return false }
                replaced = old.replaced.filter { $0 != notice.nonce }.suffix(Self.maximumReplaced - 1) + [old.nonce]
            }
            known = nil
        }
        let isNext =
            notice.isComplete
            ? notice.number > known?.last ?? 0 || known == nil : notice.number == (known?.last ?? 0) + 1
        guard isNext else { return false }
        var next = known ?? Series(epoch: notice.epoch, nonce: notice.nonce, replaced: replaced)
        if notice.isComplete { next.set(notice.bodies, at: notice.number) } else { next.add(notice.bodies) }
        if next.bytes > Self.maximumBytes || bytes > Self.maximumTotal {
            refused += 1
            next.set([], at: notice.number)
        }
        guard known != nil || series.count < Self.maximumSeries else { return false }
        keep(next, notice.key)
        return true
    }

    private mutating func keep(_ next: Series, _ key: Key) {
        bytes += next.bytes - (series[key]?.bytes ?? 0)
        series[key] = next
    }

    /// Takes a series out, so that appending to it does not copy its changes.
    private mutating func remove(_ key: Key) -> Series? {
        let removed = series.removeValue(forKey: key)
        bytes -= removed?.bytes ?? 0
        return removed
    }

    /// Removes all stored notices of a node.
    mutating func forget(_ origin: ReplicaID) {
        for key in series.keys where key.origin == origin { _ = remove(key) }
    }

    /// Removes the notices of a member that is forgotten. If it returns, its next changes have no series to follow.
    mutating func expire(_ origin: ReplicaID) {
        let count = series.count
        forget(origin)
        guard series.count < count else { return }
        expired[origin] = ()
    }

    /// Moves this node's own notices to its new id, and drops those of all other nodes.
    mutating func begin(as me: Member, inPlaceOf old: ReplicaID) {
        let own = series.filter { $0.key.origin == old }
        (series, bytes) = ([:], 0)
        for (key, var moved) in own {
            (moved.epoch, moved.nonce) = (me.incarnation.epoch, me.nonce)
            keep(moved, Key(origin: me.replica, type: key.type))
        }
    }

    /// Relabels this node's own notices with its current epoch (its restart count). Returns the notices to rebroadcast,
    /// or none if the epoch is unchanged.
    ///
    /// Peers ignore notices from an epoch lower than the highest that they have seen, which may have come from a clone
    /// of this node.
    mutating func followEpoch(of me: Member) -> [Notice] {
        let old = series.filter { $0.key.origin == me.replica && $0.value.epoch != me.incarnation.epoch }.keys
        for key in old { series[key]?.epoch = me.incarnation.epoch }
        return old.isEmpty ? [] : notices(of: me.replica)
    }

    /// All stored notices of a node, in order.
    func notices(of origin: ReplicaID) -> [Notice] {
        series.filter { $0.key.origin == origin }.sorted { $0.key < $1.key }.flatMap {
            $0.value.notices($0.key, after: 0)
        }
    }

    // MARK: - Comparing

    /// Appends the epoch and the last sequence number that this node has for each node and frame type, so that a peer
    /// can send the missing notices.
    func encodeCounts(into out: inout [UInt8]) {
        for (key, known) in series.sorted(by: { $0.key < $1.key }) {
            out.append(replica: key.origin)
            out.append(key.type)
            out.append(varint: known.epoch)
            out.append(varint: known.last)
        }
    }

    /// Decodes the output of `encodeCounts`, and returns the notices that its sender lacks.
    func lacking(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) -> [Notice] {
        var theirs: [Key: (epoch: UInt64, last: UInt64)] = [:]
        while cursor.remaining > 0 {
            let key = Key(origin: try cursor.replica(bytes), type: try cursor.u8(bytes))
            theirs[key] = (try cursor.varint(bytes), try cursor.varint(bytes))
        }
        var lacking: [Notice] = []
        for (key, known) in series.sorted(by: { $0.key < $1.key }) {
            let has = theirs[key].flatMap { $0.epoch == known.epoch ? $0.last : nil } ?? 0
            if theirs[key]?.epoch ?? 0 <= known.epoch { lacking += known.notices(key, after: has) }
        }
        return lacking
    }
}
