// Two agents use signals, messages, a chat, a queue group and a task. Usage: tour URL...
import HyphaClient

@main struct Tour {
    static func main() async throws {
        let nodes = CommandLine.arguments.dropFirst().compactMap { NodeURL($0) }
        let ada = Client(nodes: nodes.isEmpty ? [.local] : nodes, agent: "ada")
        var bob = ada
        bob.agent = "bob"
        try await ada.register()
        try await bob.register()

        try await ada.reinforce("passkeys", in: "ui.login", by: 0.5)
        print("signals:", try await bob.signals(in: "ui.login").map(\.pattern))

        try await ada.sendMessage("How far are you?", to: "bob")
        try await bob.withInbox { inbox in
            for message in try await inbox.receive(wait: .seconds(10)) { print("message:", message["content"] ?? .null) }
        }

        try await ada.chat("plans").join(creating: true)
        try await bob.chat("plans").join(creating: true)
        try await bob.chat("plans").say("We ship on Friday.")
        for try await message in ada.list("/api/chats/plans/messages") { print("chat:", message["content"] ?? .null) }

        do {
            try await ada.request(.post, "/api/tasks", body: ["colour": "red"])
        } catch let error as APIError {
            print("error:", error.status, error.code, error.field ?? "")
        }

        var consumer = try await bob.consume(group: "builders", filter: .topic("jobs.build"))
        try await ada.publish("jobs.build", type: "requested")
        try await consumer.next()?.nack()
        if let delivery = try await consumer.next() {
            print("delivery attempt:", delivery.attempt)
            try await delivery.ack()
        }

        let file = try await ada.upload(Array("1,2,3".utf8), .init(mediaType: "text/csv", name: "ledger.csv"))
        let event = try await ada.publish("ledgers", type: "closed", data: ["ledger": file.json])
        for blob in event.data.blobReferences {
            print("file:", String(decoding: try await bob.download(blob), as: UTF8.self))
        }

        let book = JSONValue.string(String(repeating: "word ", count: 400_000))
        let published = try await ada.publish("books", type: "written", data: ada.storeIfLarge(book))
        print("large value:", try await bob.resolve(published.data) == book)

        try await handOverTask(from: ada, to: bob)
    }

    /// The first worker saves a checkpoint and is then stopped. The second one continues from the checkpoint.
    static func handOverTask(from ada: Client, to bob: Client) async throws {
        let (saves, saved) = AsyncStream<Void>.makeStream()
        let first = Worker(client: ada) { task in
            try await task.output("reading")
            try await task.save(checkpoint: ["page": 7])
            saved.yield()
            try await Task.sleep(for: .seconds(3_600))
            return .null
        }
        let body: JSONValue = ["description": "Read the report", "skills_required": ["reading"]]
        let posted = try await ada.request(.post, "/api/tasks", body: body, retry: .withIdempotencyKey)
        let firstRun = Task { try await first.run(capabilities: ["reading"]) }
        for await _ in saves { break }
        firstRun.cancel()
        _ = await firstRun.result

        let secondRun = Task { try await Worker(client: bob) { $0.checkpoint }.run(capabilities: ["reading"]) }
        defer { secondRun.cancel() }
        let task = try await ada.request(.get, "/api/tasks/\(posted["id"]?.string ?? "")?wait_ms=60000")
        print("task:", task["result"] ?? .null, "in attempt", task["attempt"] ?? .null)
    }
}
