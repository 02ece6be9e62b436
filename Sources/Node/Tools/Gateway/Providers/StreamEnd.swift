import HyphaClient
import JSON
import ModelAPI

/// Decides whether a provider's stream of text is complete.
///
/// Neither `[DONE]` nor the end of the body proves that: llama-cpp-python sends both when another request interrupts
/// the model. Only a finish reason does, and each choice needs its own.
struct StreamEnd {
    /// The reasons with which vLLM and OpenRouter report that the model has not finished.
    private static let failures: Set = ["", "abort", "error"]

    private var begun: Set<Int> = [], finished: Set<Int> = []

    var isComplete: Bool { !finished.isEmpty && begun.isSubset(of: finished) }

    mutating func read(_ event: JSONValue) {
        for choice in event["choices"]?.elements ?? [] {
            let index = min(max(choice["index"]?.wholeNumber ?? 0, 0), GatewayFrame.Estimate.maximumChoices)
            begun.insert(index)
            note(choice["finish_reason"], of: index)
        }
        switch event["type"]?.string {
        case "message_start": note(event["message"]?["stop_reason"], of: 0)
        case "message_delta": note(event["delta"]?["stop_reason"], of: 0)
        case "response.completed", "response.incomplete": finished.insert(0)
        default: break
        }
    }

    private mutating func note(_ reason: JSONValue?, of choice: Int) {
        if let reason = reason?.string, !Self.failures.contains(reason) { finished.insert(choice) }
    }

    func check() throws(AttemptFailure) {
        guard isComplete else {
            throw AttemptFailure(.transient, "its stream ended without a finish reason, so the response is incomplete")
        }
    }
}
