import CRDT
import Engine
import Events
import Graph
import JSON
import NodeCore
import ServiceKit

/// Checks that a node's read endpoints are consistent with each other. Lists by scope and by trace, and single events,
/// signals and graph nodes must match the full lists, and the metrics must match the history of the run.
enum ReadConsistency {

    static func ids(_ list: [JSON]) -> [String] { list.compactMap { $0["id"]?.text } }

    /// Checks that a filtered list equals the first `most` matching events of the full list.
    static func part(
        _ list: [JSON], of events: [JSON], where field: String, is value: String, most: Int
    ) throws(Violation) {
        let expected = events.filter { $0[field] == .string(value) }.prefix(most)
        if list == Array(expected) { return }
        throw Violation(
            "a list by \(field) matches the full list",
            "\(value): \(ids(list).prefix(5)) of \(list.count) and \(ids(Array(expected)).prefix(5)) of "
                + "\(expected.count)"
        )
    }

    /// Checks the metrics of an idle node.
    ///
    /// `accepted` is the number of events that the process has accepted as new, and `readOfOthers` the number of
    /// entries that it has read from peers. `history` is nil if those are unknown, for example after a snapshot.
    /// `events` is nil if the number of chat messages among the events is unknown.
    static func counted(
        _ finalState: FinalState, events: Int?, nodes: Int, sessions: Int, history: (accepted: Int, readOfOthers: Int)?
    ) throws(Violation) {
        var expected = [("hypha_sessions", sessions)]
        if let events {
            // Lists also have archived events, which may or may not be in memory too.
            let (held, archived) = (
                finalState.metrics["hypha_events"] ?? 0, finalState.metrics["hypha_archive_events"] ?? 0
            )
            expected.append(("hypha_events", min(events, max(held, events - archived))))
        }
        if let history {
            expected.append(("hypha_events_accepted_total", history.accepted))
            // Check the count of replicated entries only if no log was retired. The expected value is computed from the
            // node's version vector, which omits retired logs.
            if finalState.metrics["hypha_retired_logs"] == 0 {
                expected.append(("hypha_replicated_total", history.readOfOthers))
            }
        }
        let documents = finalState.metrics["hypha_documents"] ?? 0
        if documents < nodes { expected.append(("hypha_documents", nodes)) }
        for (name, count) in expected where finalState.metrics[name] != count {
            throw Violation(
                "the metrics match the history of the run",
                "\(name) is \(finalState.metrics[name].map(String.init) ?? "missing") at node \(finalState.node), not "
                    + "\(count)")
        }
    }

    /// Whether a response contains every field of the posted body with the same value.
    static func responses(_ response: [UInt8], to posted: [UInt8]) -> Bool {
        guard case .object(let reported)? = try? JSONReader.parse(response),
            case .object(let asked)? = try? JSONReader.parse(posted)
        else { return false }
        return asked.allSatisfy { reported[$0.key] == $0.value }
    }
}

extension Cluster {
    /// Compares a node's other read endpoints with the full lists in its final state.
    ///
    /// Reads take simulated time, in which a short log may evict events, or an archive may gain or drop some. A mismatch therefore
    /// counts only if the full lists are still the same afterwards, or keep changing.
    func checkReadConsistency(of node: Node, _ finalState: FinalState, _ events: [JSON]) throws(Violation) {
        var (state, events, retries) = (finalState, events, options.keptEntries > 0 ? 3 : 0)
        while true {
            do throws(Violation) { return try compareReads(of: node, state, events) } catch {
                guard retries > 0, violation == nil else { throw error }
                let later = try self.finalState(of: node)
                guard later.pages != state.pages || later.topics.map(\.body) != state.topics.map(\.body) else {
                    throw error
                }
                (state, events, retries) = (later, try FinalStateInvariants.events(later), retries - 1)
            }
        }
    }

    private func compareReads(of node: Node, _ finalState: FinalState, _ events: [JSON]) throws(Violation) {
        for scope in ClientPool.scopes {
            let list = try array(node, .get("/api/events/scope/\(scope)?limit=200"))
            try ReadConsistency.part(list, of: events, where: "scope", is: scope, most: 200)
        }
        for place in places(in: events.count) {
            let event = events[place]
            if let trace = event["trace_id"]?.text {
                let list = try array(node, .get("/api/events/trace/\(trace)?limit=200"))
                try ReadConsistency.part(list, of: events, where: "trace_id", is: trace, most: 200)
            }
            let (status, body) = try ask(node, .get("/api/events/\(event["id"]?.text ?? "")"))
            let single = try? JSONReader.parse(body)
            if status != 200 || !events.contains(where: { $0["id"] == event["id"] && $0 == single }) {
                throw Violation("a single event matches the list", "\(status) for \(event) at node \(node.index)")
            }
        }
        for (at, body) in finalState.signals {
            guard let body else { continue }
            let list = (try? JSONReader.parse(body))?.array ?? []
            for place in places(in: list.count) {
                let (scope, pattern) = (list[place]["scope"]?.text ?? "", list[place]["pattern"]?.text ?? "")
                let (status, body) = try ask(node, .get("/api/signals/\(scope)/\(pattern)", query: ["at": at]))
                // Compaction may have passed this time since the list was read. The list must then be gone too.
                if status == 410, mayHaveCompactedSignals(at: at, on: node) {
                    if try ask(node, .get("/api/signals", query: ["at": at])).status == 410 { break }
                }
                if status != 200 || (try? JSONReader.parse(body)) != list[place] {
                    throw Violation(
                        "a single signal matches the list",
                        "\(status) for \(scope)/\(pattern) at node \(node.index) for \(at)")
                }
            }
        }
        let graph = (try? JSONReader.parse(finalState.graph))?.array ?? []
        for place in places(in: graph.count) {
            let (status, body) = try ask(node, .get("/api/graph/nodes/\(graph[place]["id"]?.text ?? "")"))
            if status != 200 || (try? JSONReader.parse(body)) != graph[place] {
                throw Violation("a single graph node matches the list", "\(graph[place]) at node \(node.index)")
            }
        }
        let own = try memberViews(of: node).first { $0.replica == node.replica.description }
        let others = (own?.read ?? [:]).filter { !node.logs.contains(UInt64($0.key, radix: 16) ?? 0) }
        let messageCount = workloads.hasSentChatMessages ? nil : options.usesServices ? collaboration.messageCount : 0
        try ReadConsistency.counted(
            finalState,
            events: messageCount.map { messages in
                events.count + finalState.topics.reduce(0) { $0 + $1.events.count } + messages
            },
            nodes: graph.count,
            sessions: finalState.sessions,
            // Pass no expected counts if the simulator cannot know them. For example, the response to a duplicate chat
            // or mailbox message does not reveal which node accepted it.
            history: options.usesServices || workloads.hasSentChatMessages || node.observer.missesHistory
                || node.hasRecovered
                ? nil
                : (
                    accepted: node.logs.reduce(0) { $0 + (deliveries.taken[$1] ?? 0) },
                    readOfOthers: others.values.reduce(0) { $0 + Int($1.number ?? 0) }
                ))
    }

    /// The first, the middle and the last index of a list.
    private func places(in count: Int) -> [Int] { Set([0, count / 2, count - 1]).filter { 0..<count ~= $0 }.sorted() }

    private func array(_ node: Node, _ request: Request) throws(Violation) -> [JSON] {
        let (status, body) = try ask(node, request)
        guard status == 200, let list = (try? JSONReader.parse(body))?.array else {
            throw Violation("a list endpoint returns an array", "\(status) for \(request) at node \(node.index)")
        }
        return list
    }
}
