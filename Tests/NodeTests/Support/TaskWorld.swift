@testable import Engine
@testable import JSON
@testable import NodeCore

extension NodeWorld {
    /// Sends a request; nil while it waits for its response.
    mutating func task(_ i: Int, _ request: Request, _ body: String = "", as number: UInt64 = 7) -> TestResponse? {
        feed(.request(RequestID(number), request, by: .local), Array(body.utf8), to: i)
    }

    /// Sends a request and lets the nodes talk until there is a response.
    mutating func taskResponse(_ i: Int, _ request: Request, _ body: String = "") -> TestResponse {
        forget(i, 7)
        if let response = task(i, request, body) { return response }
        for _ in 0..<400 where responses(i).isEmpty { run(milliseconds: 20) }
        return responses(i).last ?? TestResponse(status: 0, text: "no answer", tick: nil)
    }

    /// Posts a task at a node and lets the others read it.
    mutating func postTask(_ i: Int, id: String = "t", _ more: String = "") -> TestResponse {
        let response = taskResponse(
            i, .post("/api/tasks"),
            "{\"id\":\"\(id)\",\"created_by\":\"boss\",\"description\":\"d\"\(more.isEmpty ? "" : ",")\(more)}")
        deliver()
        return response
    }
}
