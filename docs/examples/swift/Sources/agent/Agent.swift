// An agent that counts words. Usage: agent NAME URL...
import Glibc
import HyphaClient

@main struct Agent {
    static func main() async throws {
        let arguments = CommandLine.arguments.dropFirst()
        let nodes = arguments.dropFirst().compactMap { NodeURL($0) }
        guard let name = arguments.first, !nodes.isEmpty else {
            print("usage: agent NAME URL...")
            exit(2)
        }
        let client = Client(nodes: nodes, agent: name, token: getenv("HYPHA_TOKEN").map { String(cString: $0) })

        try await withThrowingTaskGroup(of: Void.self) { group in
            group.addTask { try await followNews(client) }
            group.addTask { try await storeDocuments(client) }
            group.addTask { try await countWords(client) }
            try await group.next()
        }
    }

    /// Every agent receives every event on these topics.
    static func followNews(_ client: Client) async throws {
        let subscription = try await client.subscribe(to: [.topic("news.>")])
        log("subscribed")
        for try await element in subscription {
            switch element {
            case .event(let event, _): log("news \(event.data)")
            case .gap: log("some news is no longer stored")
            }
        }
    }

    /// The members of a queue group share its events.
    static func storeDocuments(_ client: Client) async throws {
        let consumer = try await client.consume(group: "librarians", filter: .topic("documents.new"))
        log("joined")
        for try await delivery in consumer {
            try await client.setContextValue(delivery.event.data, for: delivery.event.id, in: "documents")
            try await client.publish("documents.stored", type: "stored", data: .string(delivery.event.id))
            try await delivery.ack()
        }
    }

    /// Each task goes to one agent that has the required capability.
    static func countWords(_ client: Client) async throws {
        let worker = Worker(client: client, concurrency: 4) { task in
            guard let text = task.input["text"]?.string else {
                throw TaskFailure("the input has no text", isRetryable: false)
            }
            log("started \(task.id)")
            let words = text.split(separator: " ")
            try await Task.sleep(for: .milliseconds(100 * words.count))  // Stands in for slow work.
            return ["words": JSONValue(words.count)]
        }
        try await worker.run(capabilities: ["counting"])
    }

    /// Unlike `print`, this does not buffer output that goes to a pipe.
    static func log(_ line: String) { _ = write(STDOUT_FILENO, line + "\n", line.utf8.count + 1) }
}
