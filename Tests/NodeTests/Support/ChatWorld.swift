import CRDT
import Foundation
import Testing

@testable import Agents
@testable import Chats
@testable import Engine
@testable import Events
@testable import Gossip
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

extension NodeWorld {
    /// The messages that a session received, parsed as JSON objects, starting at index `start`.
    func messages(_ session: UInt64, at i: Int, from start: Int = 0) -> [[String: Any]] {
        (received[i][SessionID(session)] ?? []).dropFirst(start).map { text in
            // Server-Sent Events carry the JSON in a `data:` line; WebSocket messages are plain JSON.
            let line =
                text.split(separator: "\n").last { $0.hasPrefix("data: ") }.map { $0.dropFirst(6) } ?? Substring(text)
            return (try? JSONSerialization.jsonObject(with: Data(line.utf8))) as? [String: Any] ?? ["text": text]
        }
    }

    /// The last cursor that a session was given.
    func cursor(_ session: UInt64, at i: Int) -> String {
        for text in (received[i][SessionID(session)] ?? []).reversed() {
            if let line = text.split(separator: "\n").first(where: { $0.hasPrefix("id: ") }) {
                return String(line.dropFirst(4))
            }
            if let object = (try? JSONSerialization.jsonObject(with: Data(text.utf8))) as? [String: Any],
                let cursor = object["cursor"] as? String
            {
                return cursor
            }
        }
        return ""
    }

    func ids(_ response: TestResponse) -> [String] { response.list.compactMap { $0["id"] as? String } }

    mutating func registerAgent(_ agents: [String], at i: Int = 0) {
        for agent in agents { registerAgent(agent, at: i) }
    }

    /// An agent leaves its chats and retires at a node.
    mutating func leaveAndRetire(_ agent: Name, at i: Int = 0) {
        act(i) { core, reaction in
            #expect(throws: Never.self) {
                try core.withTransaction(&reaction) { tx in try tx.with(Chats.self) { try $0.retire(agent, &$1) } }
            }
        }
        put(DocumentKind.agent.name(agent), [.remove], at: i)
    }

    /// Sends a request as an agent, or as the operator if `agent` is nil.
    mutating func chats(_ i: Int, _ request: Request, by agent: String? = nil, _ body: String = "") -> TestResponse {
        sendAndWait(i, request, by: agent.map { Name($0) }, body)
    }

    /// The key of the documents of the chat `c`.
    func chatKey(at i: Int = 0) -> Name {
        ChatIdentity.holder(of: "c", in: nodes[i].engine.kernel.documents)?.key ?? ""
    }

    /// Creates a group chat of these agents. The first one is the owner.
    @discardableResult
    mutating func group(
        _ i: Int, _ id: String, _ agents: [String], roles: [String: String] = [:], join: String = "open"
    ) -> TestResponse {
        let rights = roles.map { "\"\($0)\":\"\($1)\"" }.joined(separator: ",")
        let names = agents.map { "\"\($0)\"" }.joined(separator: ",")
        let response = chats(
            i, .post("/api/chats"), by: agents[0],
            #"{"id":"\#(id)","chat_type":"group","topic":"t","join":"\#(join)","participants":[\#(names)],"#
                + #""access_rights":{\#(rights)}}"#)
        deliver()
        return response
    }

    /// Posts a chat message, with the id `id(number)` if a number is given.
    @discardableResult
    mutating func postMessage(
        _ i: Int, _ agent: String, _ number: Int? = nil, in chat: String = "c", _ more: String = ""
    ) -> TestResponse {
        let given = number.map { "\"id\":\"\(NodeTests.id($0))\"," } ?? ""
        return chats(
            i, .post("/api/chats/\(chat)/messages"), by: agent, #"{\#(given)"content":{"n":\#(number ?? 0)}\#(more)}"#)
    }

    mutating func page(
        _ i: Int = 0, as agent: String?, in chat: String = "c", after: String? = nil, cursor: String? = nil,
        limit: Int = 100
    ) -> TestResponse {
        chats(
            i, .get("/api/chats/\(chat)/messages", query: ["after": after, "cursor": cursor, "limit": limit]), by: agent
        )
    }

    /// The ids of a page of messages.
    mutating func messageIDs(
        _ i: Int = 0, as agent: String?, in chat: String = "c", after: String? = nil, cursor: String? = nil,
        limit: Int = 100
    ) -> [String] {
        ids(page(i, as: agent, in: chat, after: after, cursor: cursor, limit: limit))
    }

    mutating func unread(_ i: Int, _ agent: String) -> Int {
        chats(i, .get("/api/agents/\(agent)/unread"), by: agent).object["unread"] as? Int ?? -1
    }

    mutating func rights(_ i: Int = 0, _ chat: String = "c") -> [String: String] {
        chats(i, .get("/api/chats/\(chat)")).object["access_rights"] as? [String: String] ?? [:]
    }

    mutating func setRole(_ i: Int, _ agent: String, _ role: String?, by asker: String?) -> TestResponse {
        chats(i, .put("/api/chats/c/members/\(agent)"), by: asker, role.map { #"{"role":"\#($0)"}"# } ?? "")
    }

    mutating func remove(_ i: Int, _ agent: String, by asker: String?) -> TestResponse {
        chats(i, .delete("/api/chats/c/members/\(agent)"), by: asker)
    }

    /// The data of the events on the topic `ChatEvents`, oldest first.
    mutating func chatEvents(_ i: Int = 0) -> [[String: Any]] { announced(i, "ChatEvents") }

    /// The ids of the events that a session received on the topic `Messages`.
    func shownMessages(_ session: UInt64, at i: Int) -> [String] {
        messages(session, at: i).compactMap { message in
            let event = message["data"] as? [String: Any]
            return event?["topic"] as? String == "Messages" ? event?["id"] as? String : nil
        }
    }
}
