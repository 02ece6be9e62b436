import NodeCore
import Transport

@testable import Server

/// Where an HTTP request goes.
func route(
    _ method: String, _ target: String, headers: String = "Content-Type: application/json\r\n",
    by router: Router = .whole, body: String = ""
) throws(Refusal) -> Router.Destination {
    let text = Array("\(method) \(target) HTTP/1.1\r\nHost: a\r\n\(headers)\r\n".utf8)
    var parser = HTTPParser()
    guard case .request = parser.read(text.span.bytes) else { throw Refusal(message: "the request cannot be read") }
    return try router.route(parser.head, text.span.bytes, body: Array(body.utf8).span.bytes)
}

/// What the core is asked by an HTTP request.
func coreRequest(_ method: String, _ target: String) -> AnyRequest {
    guard case .ask(let request)? = (try? route(method, target))?.route else {
        preconditionFailure("the core does not answer \(method) \(target)")
    }
    return request
}
