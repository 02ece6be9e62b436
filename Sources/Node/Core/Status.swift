import Kit
import CRDT
import Engine
import Gossip
import JSON
import Queues

/// What a client can ask about the node itself and its cluster.
package enum StatusRequest: ServiceRequest {
    /// `GET /health`. The shell adds what only it can measure.
    indirect case health(ShellMetrics)
    /// `GET /metrics`, in the Prometheus text format.
    indirect case metrics(ShellMetrics)
    /// `GET /api/cluster`.
    case cluster
    /// `DELETE /api/cluster/members/{name}`: the dead member will not come back.
    case remove(member: String)
    /// `GET /api/cluster/keys`.
    case keys
    /// `POST /api/cluster/keys`: a new key, of random bytes that the shell adds.
    case rotateKey(random: [UInt8], evict: String?)
    /// `DELETE /api/cluster/keys/{id}`.
    case dropKey(String)
    /// `GET /api/presence`.
    case presence
    /// `GET /api/presence/{agent}`.
    case presenceOf(agent: String)

    package var needs: [Need] {
        switch self {
        case .health: []
        case .metrics, .cluster: [.read(.cluster, "status")]
        case .remove: [.manage("members")]
        case .keys, .rotateKey, .dropKey: [.manage("keys")]
        case .presence: [.read(.agent)]
        case .presenceOf(let agent): [.read(.agent, agent)]
        }
    }

    /// What the topic `Audit` tells of it, and about what; nil for what changes nothing.
    var change: (type: String, subject: String)? {
        switch self {
        case .health, .metrics, .cluster, .keys, .presence, .presenceOf: nil
        case .remove(let member): ("member.removed", member)
        case .rotateKey(_, let evicted): evicted.map { ("member.evicted", $0) } ?? ("key.created", "")
        case .dropKey(let key): ("key.dropped", key)
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .presence: RequestTraits(.status, isList: true, needsState: false)
        case .health, .metrics, .cluster, .remove, .keys, .rotateKey, .dropKey, .presenceOf:
            RequestTraits(.status, needsState: false)
        }
    }

}

extension Services {
    /// Answers a request about the node itself.
    mutating func answer(
        _ request: StatusRequest, _ id: RequestID, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        switch request {
        case .health(let shell): showHealth(id, shell, engine, &reaction)
        case .metrics(let shell):
            var out = MetricsWriter()
            engine.measure(now: reaction.now, into: &out)
            measure(&engine, &reaction, into: &out)
            shell.measure(engine, into: &out)
            reaction.reply(id, Reply(status: 200, content: .metrics)) { $0 += out.bytes }
        case .cluster: engine.showCluster(id, &reaction)
        case .remove(let name):
            try engine.remove(member: name, &reaction)
            reaction.reply(id, Reply(status: 204))
        case .keys: try engine.listKeys(id, &reaction)
        case .rotateKey(let random, let evicted):
            try engine.rotateKey(id, random: random, evicting: evicted, &reaction)
        case .dropKey(let key):
            try engine.dropKey(key, &reaction)
            reaction.reply(id, Reply(status: 204))
        case .presence: engine.listPresence(id, &reaction)
        case .presenceOf(let agent): try engine.showPresence(id, agent, &reaction)
        }
    }

    private func showHealth(
        _ id: RequestID, _ shell: ShellMetrics, _ engine: borrowing Engine, _ reaction: inout Reaction
    ) {
        let (now, problem) = (reaction.now, engine.problem ?? shell.tenantProblem)
        reaction.reply(id, Reply(status: problem == nil ? 200 : 503)) { bytes in
            var out = JSONObjectWriter(&bytes)
            engine.describe(problem, &out, now: now, into: &bytes)
            out.add("timestamp", time: engine.cluster.nowMs(now), into: &bytes)
            out.add("safe_mode", engine.settings.isSafeMode, into: &bytes)
            out.add("quarantined", json: JSONValue.texts(engine.quarantinedNames).encoded(), into: &bytes)
            out.add("groups", queues.count, into: &bytes)
            out.add("connections", shell.clients.connections, into: &bytes)
            out.add("loop_lag_ms", Double(shell.loop.longestMicroseconds) / 1_000, into: &bytes)
            out.close(into: &bytes)
        }
    }
}

extension ShellMetrics {
    func measure(_ engine: borrowing Engine, into out: inout MetricsWriter) {
        clients.writeMetrics(into: &out)
        links.writeMetrics(engine.cluster, into: &out)
        datagrams.writeMetrics(into: &out)
        out.counter("network_errors_total", "Sends the system refused.", networkErrors)
        loop.writeMetrics(into: &out)
        disk?.writeMetrics(into: &out)
    }
}
