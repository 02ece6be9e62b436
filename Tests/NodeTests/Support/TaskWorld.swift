@testable import Engine
@testable import JSON
@testable import NodeCore

extension NodeWorld {
    /// Sends a request; nil while it waits for its response.
    mutating func task(_ i: Int, _ request: Request, _ body: String = "", as number: UInt64 = 7) -> Answer? {
        give(.request(RequestID(number), request, by: .local), Array(body.utf8), to: i)
    }

    /// Sends a request and lets the nodes talk until there is a response.
    mutating func taskAnswer(_ i: Int, _ request: Request, _ body: String = "") -> Answer {
        forget(i, 7)
        if let answer = task(i, request, body) { return answer }
        for _ in 0..<400 where answers(i).isEmpty { run(milliseconds: 20) }
        return answers(i).last ?? Answer(status: 0, text: "no answer", tick: nil)
    }

    /// Posts a task at a node and lets the others read it.
    mutating func postTask(_ i: Int, id: String = "t", _ more: String = "") -> Answer {
        let answer = taskAnswer(
            i, .post("/api/tasks"),
            "{\"id\":\"\(id)\",\"created_by\":\"boss\",\"description\":\"d\"\(more.isEmpty ? "" : ",")\(more)}")
        deliver()
        return answer
    }
}
