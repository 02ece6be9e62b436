import Engine
import JSON
import ModelAPI
import ServiceKit
import Spending

/// An estimate is a call that ends when the gateway has measured its request. No provider receives it.
extension Models {
    private struct EstimateQuery: JSONRecord {
        enum Dialect: String, CaseIterable, Sendable { case chat, responses, messages, completions, embeddings }

        var dialect = Dialect.chat

        static let fields: [JSONField<Self>] = [
            .field("dialect", \.dialect, .choice, "The API that the body is written for.")
        ]

        var endpoint: ModelEndpoint { ModelEndpoint(rawValue: "/" + dialect.rawValue) ?? .chat }
    }

    private struct CallEstimate: JSONView {
        let route: ModelRoute, prompt: Usage, highest: Usage

        static let schemaName: String? = "CallEstimate"
        static let fields: [JSONField<Self>] = [
            .computed("route", \.route.description, .text, "The `PROVIDER/MODEL` that a call would try first."),
            .computed("prompt_tokens", \.prompt.promptTokens, .count, "The likely size of the prompt."),
            .computed("prompt_cost", \.prompt.cost, .optional(.number), "In dollars; null without a price."),
            .computed("max_prompt_tokens", \.highest.promptTokens, .count),
            .computed("max_completion_tokens", \.highest.completionTokens, .count),
            .computed("max_cost", \.highest.cost, .optional(.number), "The dollars that a budget would reserve."),
        ]
    }

    static let estimateRoute = Route<Self>(
        .post, "/api/costs/estimate", "Estimate the tokens and the cost of a model call",
        about: "The body is that of the call. No provider receives it, and nothing is charged.", tag: Spending.tag,
        needs: [.use(.model)], traits: .read,
        statuses: [200: "The estimate.", 404: "No gateway serves this model.", 503: "No gateway is connected."],
        audit: .exempt(.readOnly),
        rawBody: CallBody.self
    ) { (models, query: EstimateQuery, body, tx) -> Response<CallEstimate> in
        var offer = GatewayFrame.Offer()
        offer.endpoint = query.endpoint
        let model = try RequestedModel(in: body, offer.endpoint, contentType: "").name
        try tx.check(.use, .model, model)
        guard let id = tx.call.request else { throw NodeError(.notImplemented, "estimates need HTTP") }
        try models.begin(id, offer, model: model, body: body, &tx)
        models.calls[id]?.purpose = .estimate
        return .sent
    }.with { $0.maximumBodyBytes = ModelEndpoint.maximumBodyBytes }

    mutating func respond(
        to id: RequestID, with estimate: GatewayFrame.Estimate, at target: Pool.Target, _ tx: inout Transaction
    ) {
        do throws(NodeError) {
            guard let call = calls[id] else { return }
            let (route, prices) = (target.route, try prices(of: call, at: target, with: estimate.otherModels, &tx))
            let prompt = TokenUsage(promptTokens: estimate.typicalInputTokens, completionTokens: 0)
            let view = CallEstimate(
                route: route, prompt: Usage(model: route.model, prompt, price: prices.own),
                highest: Usage(
                    model: route.model, estimate.tokens(length: estimate.outputTokens), price: prices.highest?.ceiling))
            tx.clients.relay(id, status: 200, headers: [("Content-Type", "application/json")], body: view.encoded())
            remove(id, &tx)
        } catch {
            fail(id, CallError(error), &tx)
        }
    }
}
