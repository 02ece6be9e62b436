import CLISupport
import HyphaClient
import JSON
import Transport

/// The agent of `hypha demo` that defines its workflows, prices and budgets, and starts a dinner every few seconds.
struct DemoHost {
    /// The dish whose orders become dead letters, and whose dinners fail.
    static let hopelessDish = "soufflé"
    static let models = (large: "demo-large", small: "demo-small")

    private static let dessert: JSONValue = [
        "steps": [
            ["id": "whip", "capability": "bake", "input": "{{input}}"],
            ["id": "chill", "wait": ["for_ms": 1_500], "depends_on": "whip"],
        ]
    ]
    private static let dinner: JSONValue = [
        "description": "Plan, buy, cook and serve a dinner",
        "steps": [
            ["id": "plan", "capability": "cook", "input": "{{input}}"],
            ["id": "shop", "capability": "taste", "for_each": "plan.ingredients", "input": "{{item}}"],
            [
                "id": "confirm", "when": "input.guests > 8", "depends_on": "plan",
                "approve": [
                    "question": "Cook {{input.dish}} for {{input.guests}} guests?", "within_ms": 600_000,
                    "else": "reject",
                ],
            ],
            [
                "id": "cook", "capability": "cook", "input": "{{input}}", "depends_on": ["shop", "confirm"],
                "retry": ["attempts": 3, "delays_ms": [500]],
            ],
            ["id": "dessert", "workflow": "dessert", "input": "{{input}}", "depends_on": ["shop", "confirm"]],
            ["id": "serve", "capability": "taste", "depends_on": ["cook", "dessert"]],
        ],
    ]
    /// The demo's models do not exist, and reported calls do not count toward budgets. So one budget is stopped, to show that state.
    private static let settings: [(path: Client.Path, body: JSONValue)] = [
        ("/api/workflows/dessert", dessert), ("/api/workflows/dinner", dinner),
        ("/api/prices/\(models.large)", ["input": 3, "output": 15]),
        ("/api/prices/\(models.small)", ["input": 0.25, "output": 1.25]),
        ("/api/budgets/workflow/dinner", ["usd": 0.5, "per": "execution"]),
        ("/api/budgets/agent/apprentice", ["usd": 0]),
        ("/api/context/kitchen/menu", ["value": .texts(DemoAgent.dishes)]),
    ]

    private let client: Client

    init(nodes: [NodeURL]) { client = .forUser(nodes, agent: "host", retryTimeout: .seconds(10)) }

    func run() async throws {
        for (path, body) in Self.settings {
            do { try await client.request(.put, path, body: body, retry: .idempotent) } catch let error as APIError {
                printError("the demo continues without one of its settings: \(describe(error))")
            }
        }
        for number in 0... {
            // The first three dinners complete, fail and wait for an approval.
            let dish = number % 9 == 1 ? Self.hopelessDish : DemoAgent.dishes[number % DemoAgent.dishes.count]
            let input: JSONValue = [
                "dish": .string(dish), "guests": .number(number % 23 == 2 ? 12 : Int.random(in: 2...8)),
            ]
            do {
                try await client.request(
                    .post, "/api/workflows/dinner/execute?wait_ms=0",
                    body: ["id": .string(Client.randomID()), "input": input],
                    retry: .idempotent)
                try await client.request(
                    .put, "/api/context/kitchen/tonight", body: ["value": input], retry: .idempotent)
                if dish == Self.hopelessDish {
                    let order: JSONValue = [
                        "topic": "kitchen.orders", "type": "ordered", "source": "host", "data": .string(dish),
                    ]
                    try await client.request(.post, "/api/events", body: order, retry: .withIdempotencyKey)
                }
            } catch is APIError {}
            if number >= 2 { try await Task.sleep(for: .milliseconds(Int.random(in: 4_000...12_000))) }
        }
    }
}
