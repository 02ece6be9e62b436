import Gossip
import Testing

@testable import Engine
@testable import JSON
@testable import NodeCore

/// A member that follows a chat, and keeps its cursor.
private struct Follower {
    var agent = "b", chat = "c", cursor: String?

    /// The numbers of the messages on one page, and whether more follow.
    mutating func page(_ world: inout NodeWorld, at node: Int, limit: Int) -> (numbers: [Int], hasMore: Bool) {
        let response = world.chats(
            node, .get("/api/chats/\(chat)/feed", query: ["cursor": cursor, "max_messages": limit]), by: agent)
        #expect(response.status == 200 && response.object["recovered"] as? Bool == true, "\(response.text)")
        cursor = response.object["cursor"] as? String
        let messages = response.object["messages"] as? [[String: Any]] ?? []
        return (
            messages.compactMap { ($0["content"] as? [String: Int])?["n"] }, response.object["more"] as? Bool == true
        )
    }

    mutating func catchUp(_ world: inout NodeWorld, at node: Int, limit: Int = 2) -> [Int] {
        var numbers: [Int] = []
        for _ in 0..<100 {
            let page = page(&world, at: node, limit: limit)
            numbers += page.numbers
            if !page.hasMore { return numbers }
        }
        Issue.record("the feed does not end")
        return numbers
    }
}

@Suite("A chat's feed")
struct ChatFeedTests {
    private var world = NodeWorld(clocksAheadMs: [], profile: .fast)
    private var follower = Follower()

    init() {
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 2_000)
        world.registerAgent(["a", "b", "c", "eve"])
        world.group(0, "c", ["a", "b", "c"])
        // The ids of these nodes share their prefixes, so a cursor tells their logs apart only once each has an entry.
        for node in 0..<3 { _ = world.post(node, #"{"topic":"t","type":"hello","source":"a"}"#) }
        world.run(milliseconds: 500)
    }

    private mutating func say(_ numbers: Int..., at node: Int) {
        for number in numbers {
            #expect(world.postMessage(node, "a", number).status == 201)
            world.run(milliseconds: 20)
        }
    }

    private mutating func heal(byMerging: Bool = false) {
        guard !byMerging else { return world.healByMerging() }
        world.cutOff = []
        world.run(milliseconds: 10_000)
    }

    @Test("returns each message once and in order, with each page from another node")
    mutating func pages() {
        for number in 1...7 { say(number, at: number % 3) }
        let pages = (0..<4).map { follower.page(&world, at: $0 % 3, limit: 2) }
        #expect(pages.map(\.numbers) == [[1, 2], [3, 4], [5, 6], [7]])
        #expect(pages.map(\.hasMore) == [true, true, true, false])
        #expect(follower.catchUp(&world, at: 1) == [])
        say(8, at: 0)
        #expect(follower.catchUp(&world, at: 2) == [8])
    }

    @Test("returns the older messages that a heal has brought", arguments: [false, true])
    mutating func healed(byMerging: Bool) {
        world.cutOff = [2]
        say(1, 2, 3, at: 2)
        say(4, at: 0)
        #expect(follower.catchUp(&world, at: 0) == [4])
        heal(byMerging: byMerging)
        #expect(follower.catchUp(&world, at: 1) == [1, 2, 3])
    }

    @Test("goes back for older messages that arrive between two pages")
    mutating func healedBetweenPages() {
        world.cutOff = [2]
        say(1, at: 2)
        say(2, 3, 4, at: 0)
        #expect(follower.page(&world, at: 0, limit: 2).numbers == [2, 3])
        heal()
        #expect(follower.catchUp(&world, at: 0) == [1, 4])
    }

    @Test("keeps the reader's position on one side of a partition while it reads on the other")
    mutating func bothSides() {
        world.cutOff = [2]
        say(1, 2, 3, at: 0)
        say(4, at: 2)
        #expect(follower.page(&world, at: 0, limit: 2).numbers == [1, 2])
        #expect(follower.catchUp(&world, at: 2) == [4])
        heal()
        #expect(follower.catchUp(&world, at: 2) == [3])
    }

    @Test("returns a message once that both sides have accepted", arguments: [0, 2])
    mutating func duplicate(readAt node: Int) {
        world.cutOff = [2]
        say(1, at: 0)
        say(1, at: 2)
        #expect(follower.catchUp(&world, at: node) == [1])
        heal()
        var late = Follower(agent: "c")
        #expect(follower.catchUp(&world, at: 1) == [] && late.catchUp(&world, at: 1) == [1])
    }

    @Test("accepts the cursors of both sides once two creations of an open chat have merged")
    mutating func mergedChats() {
        world.cutOff = [2]
        world.run(milliseconds: 10_000)
        var followers = [Follower(agent: "a", chat: "lab"), Follower(agent: "b", chat: "lab")]
        for (side, node) in [0, 2].enumerated() {
            #expect(world.group(node, "lab", [followers[side].agent]).status == 201)
            world.postMessage(node, followers[side].agent, side, in: "lab")
            #expect(followers[side].catchUp(&world, at: node) == [side])
        }
        heal()
        #expect(followers[0].catchUp(&world, at: 1) == [1] && followers[1].catchUp(&world, at: 1) == [0])
    }

    @Test("shows a private message only to its sender and its addressee, and nothing to an outsider")
    mutating func privacy() {
        world.postMessage(0, "a", 1, #","to":"c","is_private":true"#)
        say(2, at: 0)
        var addressee = Follower(agent: "c")
        #expect(follower.catchUp(&world, at: 0) == [2] && addressee.catchUp(&world, at: 0) == [1, 2])
        #expect(world.chats(0, .get("/api/chats/c/feed"), by: "eve").status == 403)
    }

    @Test("refuses a damaged cursor, that of another chat, and that of a deleted chat with the same id")
    mutating func foreignCursors() throws {
        func cursor(of chat: String) -> String? {
            world.chats(0, .get("/api/chats/\(chat)/feed"), by: "a").object["cursor"] as? String
        }
        let deleted = try #require(cursor(of: "c"))
        #expect(world.chats(0, .delete("/api/chats/c"), by: "a").status == 204)
        world.run(milliseconds: 20)
        for chat in ["c", "d"] { #expect(world.group(0, chat, ["a"]).status == 201) }
        let (own, other) = (try #require(cursor(of: "c")), try #require(cursor(of: "d")))
        for (text, part) in [
            (deleted, "another chat"), (other, "another chat"), ("x", "unchanged"), (own + ".", "unchanged"),
            (own + "!", "unchanged"),
        ] {
            let refusal = world.chats(0, .get("/api/chats/c/feed", query: ["cursor": text]), by: "a")
            #expect(refusal.status == 400 && refusal.message.contains(part), "\(text): \(refusal.text)")
        }
    }
}
