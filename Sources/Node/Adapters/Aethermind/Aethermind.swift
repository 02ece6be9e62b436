import Engine
import JSON
import Kit
import Workflows

/// The API that Aethermind's dashboard reads: agents, traces, logs and costs (docs/guides/workflows.md).
package struct Aethermind: Service {
    package static let routes = gatewayRoutes + agentRoutes + traceRoutes + logRoutes + costRoutes

    static let agentTag = Tag("Agents to run", label: "workflows")
    static let logTag = Tag("Traces, logs and costs", label: "traces", readsAgent: false)

    package init() {}

    /// The paths of OpenAI's API. The gateway authenticates the caller.
    private static let gatewayRoutes = [
        (Method.get, "models"), (.post, "chat/completions"), (.post, "embeddings"), (.post, "responses"),
        (.post, "completions"),
    ].map { method, name in
        Route<Self>(
            method, "/v1/\(name)", "Redirect to a model gateway", tag: Tag("Models", readsAgent: false), needs: [],
            traits: .read,
            statuses: [307: "Repeat the request there.", 503: "No gateway is connected; start one with `hypha llm`."],
            rawBody: JSONValue.self
        ) { (_, _: NoInput, _, tx) -> Response<Redirect> in
            guard let url = try tx.with(Workflows.self, { $0.gatewayURL($1) }) else {
                throw NodeError(status: 503, message: "no gateway to models is connected; start one with hypha llm")
            }
            return .with(Reply(status: 307), Redirect(location: "\(url)/v1/\(name)"))
        }.with {
            $0.skipsAuthentication = true
            if method == .get { $0.body = nil }
        }
    }
}

private struct Redirect: JSONView {
    let location: String

    static let fields: [JSONField<Self>] = [.computed("location", \.location, .text)]
}

struct Confirmation: JSONView {
    let message: String

    static let fields: [JSONField<Self>] = [.computed("message", \.message, .text)]
}
