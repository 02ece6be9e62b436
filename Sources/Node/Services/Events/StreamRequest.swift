/// What a client wants to hear on an event stream.
package struct StreamRequest: Sendable {
    /// A pattern of scopes.
    package var scope: String?
    /// A pattern of topics, for bus events.
    package var topic: String?
    /// Types; empty for any.
    package var types: [String] = []
    /// Agents, of bus events sources; empty for any.
    package var agents: [String] = []
    /// Members of the payload and the values that they must have, as a JSON object.
    package var payload: String?
    /// What the client has seen, the text of a cursor; nil for what comes from now on.
    package var cursor: String?
    /// Who the client is.
    package var agent: String?
    /// A queue group of whose events it wants its share.
    package var group: String?
    /// The options of that group, by name.
    package var options: [String: String] = [:]
    /// It acknowledges what it got at `/api/groups/{name}/ack`; else what was sent is done.
    package var acksByHand = true

    /// Without arguments: every SEMP event from now on.
    package init(
        scope: String? = nil, topic: String? = nil, types: [String] = [], agents: [String] = [],
        cursor: String? = nil, agent: String? = nil, group: String? = nil, options: [String: String] = [:],
        acksByHand: Bool = true
    ) {
        (self.scope, self.topic, self.types, self.agents) = (scope, topic, types, agents)
        (self.cursor, self.agent, self.group, self.options) = (cursor, agent, group, options)
        self.acksByHand = acksByHand
    }
}

extension Query {
    /// What a stream is to show. Where a browser connects again it says how far it has got in a header, and the address is
    /// still the first one.
    package func stream(_ head: RequestHead) throws(BadQuery) -> StreamRequest {
        func list(_ name: String) -> [String] {
            (self[name] ?? "").split(separator: ",").map { String($0) }
        }
        var wanted = StreamRequest()
        (wanted.scope, wanted.topic) = (self["scope"], self["topic"])
        (wanted.types, wanted.agents) = (list("types"), list("agents"))
        wanted.payload = self["payload"]
        wanted.cursor = head.lastEventID.flatMap { $0.isEmpty ? nil : $0 } ?? self["cursor"]
        wanted.agent = try agent()
        wanted.group = self["group"]
        let options = ["ack_deadline_ms", "max_attempts", "max_in_flight", "dead_letter_topic", "takeover", "sharing"]
        for name in options { wanted.options[name] = self[name] }
        if wanted.group == nil, let alone = (["ack"] + options).first(where: { self[$0] != nil }) {
            throw BadQuery(message: "query parameter \(alone): is for queue groups; name one with group=")
        }
        if wanted.group != nil, self["cursor"] != nil {
            throw BadQuery(message: "query parameter cursor: a queue group goes on where it was; leave it out")
        }
        switch self["ack"] {
        case nil, "manual": break
        case "auto": wanted.acksByHand = false
        case let other?: throw refusal("ack", "manual or auto", other)
        }
        return wanted
    }
}
