import Engine
import Gossip
import JSON
import NodeCore

/// The sides of a partition create chats under the same ids, with each combination of `join` policies.
struct OneIDTwoChats: Scenario {
    static let name = "one-id-two-chats"
    static let invariant =
        "Two creations of one id stay two chats with their own members and messages, unless both are open."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: rng.oneIn(2), &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        let chats = [[false, false], [true, false], [false, true], [true, true]].enumerated().map {
            ContestedChat(id: "room-\($0)", areOpen: $1)
        }
        try cluster.startTogether()
        for agent in ContestedChat.teams.joined() { cluster.introduce(agent, at: cluster.nodes[0]) }
        try cluster.run(milliseconds: 1_000)
        let minority = cluster.drawMinority()
        let (one, other) = Cluster.ends(minority, of: cluster.nodes.count)
        try cluster.isolate(minority)
        for chat in chats {
            for team in cluster.faults.oneIn(2) ? [0, 1] : [1, 0] {
                let (owner, node) = (Self.credential(team, 0), team == 0 ? one : other)
                try cluster.expect(
                    201..<202, "each side creates chats", .post("/api/chats"), by: owner,
                    Array(chat.body(of: team).utf8), at: node)
                try cluster.expect(
                    201..<202, "each side accepts messages", .post("/api/chats/\(chat.id)/messages"), by: owner,
                    Self.message("early"), at: node)
            }
        }
        try cluster.healAndConverge()
        for chat in chats { try check(chat, cluster) }
        if cluster.options.disks != 0 {
            try cluster.restartNow(one)
            try cluster.healAndConverge()
            for chat in chats { try check(chat, cluster) }
        }
    }

    /// Each team writes under the old id, follows a 409, and then reads its chat at every node.
    private func check(_ chat: ContestedChat, _ cluster: Cluster) throws(Violation) {
        var ids: [String] = []
        for team in 0..<2 {
            func say(in id: String) throws(Violation) -> (status: Int, json: JSON) {
                try cluster.response(
                    .post("/api/chats/\(id)/messages"), by: Self.credential(team, 1), Self.message("late"), at: 0)
            }
            let first = try say(in: chat.id)
            ids.append(first.json.renamedChatID ?? chat.id)
            let last = first.status == 409 ? try say(in: ids[team]) : first
            guard last.status == 201 else {
                throw Violation("an acknowledged chat keeps its members", "\(chat.id): \(last.json)")
            }
        }
        try cluster.run(milliseconds: 1_000)
        for team in 0..<2 { try checkReads(of: chat, by: team, ids, cluster) }
        guard ids.count(where: { $0 == chat.id }) == (chat.mayMerge ? 2 : 1) else {
            throw Violation("one chat keeps the id, and only open groups share it", "\(ids)")
        }
        try cluster.expectReports(1, "double_creation", of: "chat/\(chat.id)")
    }

    private func checkReads(of chat: ContestedChat, by team: Int, _ ids: [String], _ cluster: Cluster) throws(Violation)
    {
        let (reader, credential) = (ContestedChat.teams[team][1], Self.credential(team, 1))
        for node in cluster.nodes.indices {
            for id in ids {
                let messages =
                    try cluster.response(.get("/api/chats/\(id)/messages"), by: credential, at: node).1.array ?? []
                for message in messages { try chat.check(message: message, readBy: reader) }
                guard id == ids[team] else { continue }
                try chat.check(chat: cluster.response(.get("/api/chats/\(id)"), by: credential, at: node).1)
                guard Set(messages.compactMap { $0["from"]?.text }) == chat.admitted(by: team) else {
                    throw Violation("a chat keeps its acknowledged messages", "\(id) at node \(node): \(messages)")
                }
            }
        }
    }

    private static func credential(_ team: Int, _ member: Int) -> Credential {
        Credential(Name(ContestedChat.teams[team][member]), .loopback)
    }

    private static func message(_ content: String) -> [UInt8] { Array(#"{"content":"\#(content)"}"#.utf8) }
}
