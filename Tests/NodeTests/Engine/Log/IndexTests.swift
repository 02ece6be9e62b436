import CRDT
import Soak
import Testing

@testable import Chats
@testable import Engine
@testable import Events
@testable import Gossip
@testable import JSON
@testable import NodeCore
@testable import Queues
@testable import ServiceKit
@testable import SoormaMemory
@testable import SoormaRegistry

@Suite("Positions in stamp order")
struct StampOrderTests {
    @Test(
        "match a sorted list, for any order of insertions and removals", arguments: 1...4 as ClosedRange<UInt64>)
    func againstSorting(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        var order = StampOrder()
        var model: [StampOrder.Key] = []
        var floor = 0
        for position in 0..<6_000 {
            // Stamps increase within each log, but some logs are far ahead of others.
            let slot = Int(rng.below(5))
            // The last log was forked: its stamps go back twice.
            let time = UInt64(position) * 10 + [0, 0, 35, 4_000, 60_000 - UInt64(position / 2_000) * 3_001][slot]
            let stamp = HybridTimestamp(time: time, replica: ReplicaID(UInt64(slot)))
            order.append(position, slot: slot, time: time)
            model.append(.init(stamp: stamp, position: position))
            if position % 500 == 499, rng.below(2) == 0 {
                floor += Int(rng.below(UInt64(position - floor)))
                order.drop(before: floor)
            }
            guard position % 250 == 0 else { continue }
            let before = rng.below(3) == 0 ? nil : model[Int(rng.below(UInt64(model.count)))].stamp
            var found: [Int] = []
            func stampAt(_ position: Int) -> HybridTimestamp { model[position].stamp }
            order.descending(before: before, stamp: stampAt) { position in
                found.append(position)
                return found.count < 700
            }
            let expected = model.filter { key in key.position >= floor && before.map { key.stamp < $0 } ?? true }
                .sorted(by: >).prefix(700).map(\.position)
            #expect(found == expected)
        }
    }
}

@Suite("A chain index")
struct ChainIndexTests {
    @Test(
        "finds every position of a hash in each chain, also where positions outgrow 32 bits",
        arguments: [0, 1 << 32 - 700])
    func chains(start: Int) {
        var rng = SeededRandom(seed: 1)
        func hash() -> UInt32 { UInt32(rng.below(200)) &* 0x9e37_79b9 }
        let hashes = (0..<1_500).map {
            $0 % 7 == 3 ? nil : ChainIndex.Triple(id: hash(), address: hash(), trace: hash())
        }
        var index = ChainIndex(capacity: 1_024, start: start)
        while !index.clear(atMost: 100) {}
        for end in stride(from: 0, through: hashes.count, by: 30) {
            index.link(upTo: start + end) { hashes[$0 - start] }
        }
        for chain in [ChainIndex.Chain.id, .address, .trace] {
            for (hash, expected) in Dictionary(grouping: hashes.indices, by: { hashes[$0]?[chain] }) {
                guard let hash else { continue }
                var (position, found) = (index.last(chain, hash), [Int]())
                while position >= start {
                    if hashes[position - start]?[chain] == hash { found.append(position - start) }
                    position = index.previous(chain, position)
                }
                #expect(found == expected.reversed())
            }
        }
    }
}

@Suite("The index of events")
struct EventIndexTests {
    private struct Copy {
        let position: Int
        let id: UUID
        let scope: String
        let trace: String
        let stamp: HybridTimestamp
        var isEvent = false

        var key: EventKey { EventKey(id, .semp, Name(scope)) }
    }

    /// The model of deduplication: the copy with the lowest stamp is canonical, and absorbs copies for ten minutes.
    private static func openers(_ copies: [Copy]) -> Set<Int> {
        var found: Set<Int> = []
        var opened: UInt64?
        for copy in copies.sorted(by: { $0.stamp < $1.stamp }) {
            if let first = opened, copy.stamp.milliseconds - first <= 600_000 { continue }
            opened = copy.stamp.milliseconds
            found.insert(copy.position)
        }
        return found
    }

    @Test(
        "matches a plain list through copies, growth and dropping",
        arguments: Soak.share([(3, 3 << 20)], of: [(1, 1 << 30), (2, 1 << 30), (3, 3 << 20), (4, 3 << 20)])
            as [(UInt64, Int)])
    func againstList(seed: UInt64, logBytes: Int) {
        var rng = SeededRandom(seed: seed)
        var log = ReplicatedLog(me: ReplicaID(1), retention: .init(bytes: logBytes))
        let slots = (2...4).map { log.slot(of: ReplicaID($0)) }
        var index = EventIndex()
        var model: [Copy] = []
        let entry = Array(repeating: UInt8(0), count: 4_000)
        for step in 0..<Soak.share(1_400, of: 2_600) {
            let slot = slots[Int(rng.below(3))]
            let ms = 1_740_000_000_000 + UInt64(step) * 1_000 + UInt64(slot - slots[0]) * 450_000
            log.applyRetention()
            let position = log.append(slot: slot, time: ms << 16 | UInt64(step), entry: entry.span.bytes)
            // Like the core before a lookup, remove the entries that the log has dropped.
            index.drop(held: log.start, remembered: log.remembered)
            model.removeAll { $0.position < log.remembered }
            if rng.below(10) == 0 {
                index.skip()
                continue
            }
            var copy = Copy(
                position: position, id: UUID(high: 1, low: rng.below(UInt64(step / 16 + 1))),
                scope: "s\(rng.below(9))",
                trace: "t\(rng.below(300))", stamp: log.stamp(at: position))
            let (view, json) = Self.event(copy.id, scope: copy.scope, trace: copy.trace)
            let outcome = index.insert(view, json.span.bytes, jsonOffset: 10, stamp: copy.stamp, log: log)
            let others = model.filter { $0.key == copy.key }
            #expect((outcome == nil) == others.isEmpty)
            copy.isEvent = others.isEmpty
            model.append(copy)
            guard let outcome else { continue }
            let openers = Self.openers(others + [copy])
            var (promoted, demoted) = (Set<Int>(), Set<Int>())
            for i in model.indices where model[i].key == copy.key {
                let isEvent = openers.contains(model[i].position)
                if isEvent != model[i].isEvent {
                    if isEvent { promoted.insert(model[i].position) } else { demoted.insert(model[i].position) }
                }
                model[i].isEvent = isEvent
            }
            #expect(Set(outcome.promoted) == promoted)
            #expect(Set(outcome.demoted) == demoted)
            let sameEvent = others.contains {
                abs(Int($0.stamp.milliseconds) - Int(copy.stamp.milliseconds)) <= 600_000
            }
            if outcome.sibling != nil { #expect(sameEvent) }
        }
        #expect(logBytes > 1 << 29 || log.dropped > 100 && log.remembered < log.start)
        let events = model.filter { $0.isEvent && $0.position >= log.start }.sorted { $0.stamp > $1.stamp }
        #expect(index.eventCount == events.count)
        var listed: [Int] = []
        index.descending(before: nil, log: log) { position in
            listed.append(position)
            return true
        }
        #expect(listed == events.map(\.position))
        for key in Set(model.map(\.key)) {
            let copies = model.filter { $0.key == key }
            #expect(index.positions(of: key) == copies.map(\.position).reversed())
            #expect(index.newest(key, log: log) == copies.filter(\.isEvent).max { $0.stamp < $1.stamp }?.position)
        }
        #expect(index.newest(EventKey(UUID(high: 2, low: 0), .semp, "s0"), log: log) == nil)
        for name in (0..<10).map({ "s\($0)" }) {
            let found = index.candidates(.semp, address: Array(name.utf8).span.bytes)
            #expect(Set(found) == Set(events.filter { $0.scope == name }.map(\.position)))
        }
        for name in (0..<300).map({ "t\($0)" }) {
            let found = index.candidates(trace: Array(name.utf8).span.bytes)
            #expect(Set(found) == Set(events.filter { $0.trace == name }.map(\.position)))
        }
    }

    /// An event view for the index, and the bytes that it refers to.
    private static func event(_ id: UUID, scope: String, trace: String) -> (EventView, [UInt8]) {
        let json = Array((scope + trace).utf8)
        let view = EventView(
            id: id, kind: .semp, typeText: 0..<0, address: 0..<scope.utf8.count,
            trace: scope.utf8.count..<json.count, agent: 0..<0, content: 0..<0)
        return (view, json)
    }

    @Test("lets a copy stand in for an evicted one, unless an archive has that", arguments: [false, true])
    func evictedOriginal(hasArchive: Bool) {
        var log = ReplicatedLog(me: ReplicaID(1), retention: .init(bytes: 3 << 20))
        var index = EventIndex()
        index.hasArchive = hasArchive
        let slot = log.slot(of: ReplicaID(2))
        let entry = Array(repeating: UInt8(0), count: 4_000)
        let (view, json) = Self.event(UUID(high: 1, low: 1), scope: "s", trace: "t")
        var time: UInt64 = 1_740_000_000_000 << 16
        let original = log.append(slot: slot, time: time, entry: entry.span.bytes)
        _ = index.insert(view, json.span.bytes, jsonOffset: 10, stamp: log.stamp(at: original), log: log)
        for _ in 0..<2_600 where log.holds(original) {
            time += 1
            _ = log.append(slot: slot, time: time, entry: entry.span.bytes)
            index.skip()
            log.applyRetention()
        }
        index.drop(held: log.start, remembered: log.remembered)
        let copy = log.append(slot: slot, time: time + 1, entry: entry.span.bytes)
        _ = index.insert(view, json.span.bytes, jsonOffset: 10, stamp: log.stamp(at: copy), log: log)
        #expect(!index.isCanonical(copy))
        #expect(index.isCanonicalOrStandIn(copy) == !hasArchive)
    }

    @Test("chooses the same canonical copies for every arrival order")
    func everyOrder() {
        // Minutes after the start: the second is a copy of the first, the third a new event, the fourth its copy, and
        // the fifth ties with the first but for its replica.
        let copies: [(minutes: UInt64, replica: UInt64)] = [(0, 2), (9, 3), (11, 4), (20, 5), (0, 6)]
        var orders: [[Int]] = [[]]
        for _ in copies {
            orders = orders.flatMap { order in copies.indices.filter { !order.contains($0) }.map { order + [$0] } }
        }
        #expect(orders.count == 120)
        for order in orders {
            var log = ReplicatedLog(me: ReplicaID(1), retention: .init(bytes: 1 << 20))
            var index = EventIndex()
            for i in order {
                let slot = log.slot(of: ReplicaID(copies[i].replica))
                let time = (1_740_000_000_000 + copies[i].minutes * 60_000) << 16
                let position = log.append(
                    slot: slot, time: time, entry: Array(repeating: UInt8(0), count: 20).span.bytes)
                let (view, json) = Self.event(UUID(high: 1, low: 1), scope: "s", trace: "t")
                _ = index.insert(view, json.span.bytes, jsonOffset: 10, stamp: log.stamp(at: position), log: log)
            }
            var events: [UInt64] = []
            index.descending(before: nil, log: log) { position in
                events.append(log.stamp(at: position).replica.rawValue)
                return true
            }
            #expect(events == [4, 2])
            #expect(index.eventCount == 2)
        }
    }
}

@Suite("A node at its retention limit")
struct BoundTests {
    private static func event(_ number: Int, type: String = "proposal") -> String {
        #"{"id":"\#(id(number))","type":"\#(type)","scope":"ui","trace_id":"t","agent_id":"a","payload":{"action":"p\#(number)","value":1,"fill":""#
            + String(repeating: ".", count: 400_000) + #""}}"#
    }

    @Test("responds from the remaining events, right after the write that dropped the others")
    func reads() {
        var world = NodeWorld(logBytes: 3 << 20)
        world.open(1, at: 0)
        for number in 1...30 {
            #expect(world.post(0, Self.event(number)).status == 201)
            let kept = world.send(0, .get("/api/events?limit=100")).list.compactMap { $0["id"] as? String }
            #expect(kept.first == id(number))
            #expect(kept == (0..<kept.count).map { id(number - $0) })
            for request in [
                Request.get("/api/events/scope/ui?limit=100"), .get("/api/events/trace/t?limit=100"),
            ] {
                #expect(world.send(0, request).list.count == kept.count)
            }
            #expect(world.nodes[0].engine.kernel.index.eventCount == kept.count)
            #expect(kept.count <= 13)
            #expect(world.send(0, .get("/api/events/\(id(1))")).status == (kept.contains(id(1)) ? 200 : 404))
        }
        #expect(world.nodes[0].engine.kernel.cluster.log.dropped > 10)
        #expect(world.nodes[0].engine.learning.signals.map.count == 30, "signals outlive the events that made them")
        #expect(world.delivered(1, at: 0) == (1...30).map(id))
    }

    @Test("recognises a peer's copy of a dropped event as a duplicate, not as a new event")
    func copies() {
        var world = NodeWorld(clocksAheadMs: [0, 0], logBytes: 3 << 20)
        for number in 1...20 { _ = world.post(0, Self.event(number)) }
        // Node 1 accepts the same ids late, while node 0 is away.
        world.now = world.now.advanced(milliseconds: 1_000)
        for number in 1...4 { #expect(world.post(1, Self.event(number)).status == 201) }
        world.link(0, 1)
        world.run(milliseconds: 5_000)
        let held = world.send(0, .get("/api/events?limit=100")).list.compactMap { $0["id"] as? String }
        #expect(held.allSatisfy { (5...20).map(id).contains($0) }, "\(held)")
        for number in 1...4 {
            for node in 0..<2 { #expect(world.post(node, Self.event(number)).status == 200) }
        }
        // Each event affected the signals once, through its copy with the lower stamp.
        #expect(world.strengths(0) == world.strengths(1))
        #expect(world.nodes.map { $0.engine.learning.signals.map.operationCount } == [20, 20])
        #expect(world.nodes[0].engine.kernel.cluster.log.digest == world.nodes[1].engine.kernel.cluster.log.digest)
    }
}
