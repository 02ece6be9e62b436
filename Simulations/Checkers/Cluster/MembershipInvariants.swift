import CRDT
import Engine
import Events
import Gossip
import Graph
import JSON
import NodeCore
import ServiceKit

/// One entry of a node's membership list.
struct MemberView: Equatable, Sendable {
    var replica: String
    var name: String
    var state: String
    /// The last sequence number that the member has applied from each log, as last reported. A node's entry for itself
    /// is exact.
    var read: [String: JSON] = [:]
}

/// Checks of the nodes' membership views. The extension of `Cluster` below uses them for the liveness properties: after
/// faults end, membership and logs must converge within a time limit.
enum MembershipInvariants {
    /// Parses the response to `GET /api/cluster`.
    static func memberViews(_ body: [UInt8]) throws(Violation) -> [MemberView] {
        guard let members = (try? JSONReader.parse(body))?["members"]?.array else {
            throw Violation("/api/cluster lists the members", String(decoding: body.prefix(300), as: UTF8.self))
        }
        var memberViews: [MemberView] = []
        for member in members {
            guard let replica = member["replica"]?.text, let name = member["name"]?.text,
                let state = member["state"]?.text
            else { throw Violation("each member has a replica, a name and a state", "\(member)") }
            guard case .object(let read)? = member["read"] else {
                throw Violation("each member has read positions", "\(member)")
            }
            memberViews.append(MemberView(replica: replica, name: name, state: state, read: read))
        }
        return memberViews
    }

    /// Returns a description of the problem unless the view has exactly the members in `living` as alive.
    static func membershipMismatch(_ memberViews: [MemberView], living: [String], at node: Int) -> String? {
        let trusted = memberViews.filter { $0.state == "alive" }.map(\.replica).sorted()
        if trusted == living.sorted() { return nil }
        return "node \(node) sees \(trusted) as alive instead of \(living.sorted()): \(memberViews)"
    }

    /// Returns a description of the problem if the view has one of `living` in a state other than alive.
    static func accusation(_ memberViews: [MemberView], living: [String], at node: Int) -> String? {
        memberViews.first { living.contains($0.replica) && $0.state != "alive" }.map {
            "node \(node) calls \($0.name) (\($0.replica)) \($0.state)"
        }
    }
}

extension Cluster {
    /// Requests a node's membership list.
    func memberViews(of node: Node) throws(Violation) -> [MemberView] {
        let (status, body) = try ask(node, .get("/api/cluster"))
        guard status == 200 else { throw Violation("/api/cluster returns 200", "\(status) at node \(node.index)") }
        return try MembershipInvariants.memberViews(body)
    }

    /// Returns a description of the problem unless every active node sees exactly the running nodes as alive.
    func membershipMismatch() throws(Violation) -> String? {
        let members = running.filter { $0.state == .up }
        let living = members.map(\.replica.description)
        for node in members where !node.isPaused {
            if let problem = MembershipInvariants.membershipMismatch(
                try memberViews(of: node), living: living, at: node.index)
            {
                return problem
            }
        }
        return nil
    }

    /// Whether each of `these` nodes sees each of `those`, apart from itself, in the given state.
    func all(_ these: [Int], take those: [Int], for state: String) throws(Violation) -> Bool {
        for node in these {
            let memberViews = try memberViews(of: nodes[node])
            for other in those where other != node {
                let name = nodes[other].replica.description
                if memberViews.first(where: { $0.replica == name })?.state != state { return false }
            }
        }
        return true
    }

    /// Whether each side has declared all nodes of the other side dead.
    func mutuallyDead(_ one: [Int], _ other: [Int]) throws(Violation) -> Bool {
        guard try all(one, take: other, for: "dead") else { return false }
        return try all(other, take: one, for: "dead")
    }

    /// Returns a description of the problem unless no request is pending and all running nodes have applied the same
    /// log entries. `FinalStateInvariants` checks that they also return the same data.
    func disagreement() throws(Violation) -> String? {
        guard let first = running.first else { return nil }
        if openCallCount > 0 { return "\(openCallCount) requests are pending" }
        var expected: [String: JSON] = [:]
        for node in running {
            let (status, body) = try ask(node, .get("/health"))
            if status != 200, node.state == .up {
                try checkRefusesReads(node, health: body)
                return "node \(node.index): \(String(decoding: body, as: UTF8.self))"
            }
            let own = try memberViews(of: node).first { $0.replica == node.replica.description }
            guard let own else { throw Violation("a node lists itself", "node \(node.index)") }
            if node === first { expected = own.read }
            if own.read != expected {
                return "node \(first.index) has read \(expected), node \(node.index) \(own.read)"
            }
        }
        return undeliveredEvent()
    }

    /// Describes an event that only some of the running nodes have delivered. Returns nil if they all agree, or if an
    /// observer's history is incomplete.
    private func undeliveredEvent() -> String? {
        let observers = running.map { $0.observer }
        guard observers.allSatisfy({ !$0.missesHistory && !$0.followsEmptyRestart }),
            Set(observers.map { $0.fingerprint }).count > 1
        else { return nil }
        let all = Set(observers.flatMap { $0.shown }).sorted()
        for observer in observers {
            for place in all where observer.place[place] == nil && !deliveries.wasDropped(place, observer) {
                return "node \(observer.node) has shown \(observer.shown.count) of \(all.count) events, and not "
                    + writeHistory[place].key.text
            }
        }
        return nil
    }

    /// Advances time until `problem` returns nil, and returns the elapsed milliseconds. Throws a violation of
    /// `invariant` if that takes longer than the limit.
    @discardableResult
    func eventually(
        _ invariant: String, withinMs bound: UInt64, _ problem: (Cluster) throws(Violation) -> String?
    ) throws(Violation) -> UInt64 {
        let began = now
        var last = try problem(self)
        while let current = last {
            guard now - began < bound * 1_000 else {
                throw Violation(invariant, "not within \(bound) ms: \(current)")
            }
            try run(milliseconds: min(100, bound))
            last = try problem(self)
        }
        return (now - began) / 1_000
    }

    /// Waits until the membership views agree, all nodes have the same events, and no repair is running. The limit for
    /// events is extended by the time that one link needs to carry all posted data twice.
    func awaitConvergence(trustMs: UInt64, eventsMs: UInt64) throws(Violation) {
        try eventually("all running nodes see each other as alive", withinMs: trustMs) { (cluster) throws(Violation) in
            guard cluster.running.isEmpty || cluster.running.contains(where: \.isMember) else {
                return "no node has founded a cluster or has its state"
            }
            return try cluster.membershipMismatch()
        }
        let moreMs = carryingMs
        try eventually("all nodes have the same events", withinMs: eventsMs + moreMs) {
            (cluster) throws(Violation) in
            try cluster.disagreement()
        }
        // Wait for repairs to end. The limit is below the 5 s after which a stalled repair is abandoned, so the check
        // passes only if nodes notice that a repair is complete. Add the time that slow links need to send the frames
        // in their queues.
        let queuedMs = (wires.flatMap(\.ends).map { max($0.freeAt, now) - now }.max() ?? 0) / 1_000
        try eventually("all repairs end and no entry waits for its causes", withinMs: 3_000 + moreMs + queuedMs) {
            (cluster) throws(Violation) in
            try cluster.pendingRepair()
        }
        // The last repair may have brought further entries.
        try eventually("all nodes have the same events", withinMs: eventsMs + moreMs) {
            (cluster) throws(Violation) in
            if let problem = try cluster.disagreement() { return problem }
            return try cluster.pendingRepair()
        }
    }

    /// The time that one link needs to carry all posted events twice.
    var carryingMs: UInt64 {
        2 * writeHistory.postings.reduce(0) { $0 + UInt64($1.body.count) + 200 } / network.bytesPerMs
    }

    /// Advances time, and checks twice a second that no running node is suspected or declared dead.
    func runWithoutSuspicions(milliseconds: UInt64) throws(Violation) {
        for _ in 0..<milliseconds / 500 {
            try run(milliseconds: 500)
            let living = running.filter { $0.state == .up }.map(\.replica.description)
            for node in running where !node.isPaused {
                if let accusation = MembershipInvariants.accusation(
                    try memberViews(of: node), living: living, at: node.index)
                {
                    throw Violation("no running node is suspected", accusation)
                }
            }
        }
    }
}

extension Cluster {
    /// Advances time, and checks that no node is declared dead, not even briefly. Suspicions are allowed.
    func runWithoutDeaths(milliseconds: UInt64) throws(Violation) {
        let before = try deaths()
        for _ in 0..<milliseconds / 1_000 {
            try run(milliseconds: 1_000)
            let now = try deaths()
            guard now == before else {
                throw Violation(
                    "packet loss causes no false death", "hypha_deaths_total is \(now), was \(before)")
            }
        }
    }

    /// The value of `hypha_deaths_total` at each running node.
    private func deaths() throws(Violation) -> [Int] {
        var counts: [Int] = []
        for node in running {
            guard let count = try metrics(of: node)["hypha_deaths_total"] else {
                throw Violation("every node counts the deaths it sees", "node \(node.index) does not")
            }
            counts.append(count)
        }
        return counts
    }
}

/// Throws a violation of `invariant` unless `condition` holds now.
func check(
    _ cluster: Cluster, _ invariant: String, _ condition: (Cluster) throws(Violation) -> Bool
) throws(Violation) {
    guard try condition(cluster) else { throw Violation(invariant, "does not hold at \(cluster.now / 1_000) ms") }
}
