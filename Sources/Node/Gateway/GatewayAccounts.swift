import HyphaClient
import CLISupport
import JSON
import Synchronization
import Transport

/// What models were asked, told to the cluster; and what may still be spent, asked there.
final class GatewayAccounts: Sendable {
    private let cluster: Client
    private let reports = Mutex<[JSONValue]>([])
    private let hasWork = Semaphore()
    /// Until when agents are taken to have no budget, in milliseconds since the Unix epoch.
    private let free = Mutex<[String: UInt64]>([:])
    private static let maximumReports = 100_000
    private static let freeMs: UInt64 = 5_000

    init(_ nodes: [NodeURL]) {
        cluster = Client.forUser(nodes, retryTimeout: .seconds(3))
        BackgroundThread.start { self.report() }
    }

    /// Reserves the expected cost of a request. Returns the reservation's id, or nil if the agent has no budget.
    func reserve(_ asker: ModelCall.Asker, model: String, _ expected: ModelCall.Usage) throws(Problem) -> String? {
        let now = WallClock.milliseconds()
        guard !asker.agent.isEmpty, free.withLock({ $0[asker.agent] ?? 0 }) <= now else { return nil }
        let body: JSONValue = [
            "model": .string(model), "prompt_tokens": .number(expected.promptTokens),
            "completion_tokens": .number(expected.completionTokens),
        ]
        do {
            let made = try cluster.blockingRequest(.post, "/api/budgets/\(asker.agent)/reserve", body: body)
            if let id = made["id"]?.string { return id }
        } catch {
            if let error = error as? APIError { throw Problem(error.message) }
            throw Problem("nobody can say what \(asker.agent) may still spend: \(error)")
        }
        free.withLock { free in
            if free.count > 10_000 { free = [:] }
            free[asker.agent] = now + Self.freeMs
        }
        return nil
    }

    /// Reports the usage, which also releases the reservation.
    func settle(_ reservation: String?, _ asker: ModelCall.Asker, _ used: (model: String, usage: ModelCall.Usage)?) {
        guard used != nil || reservation != nil else { return }
        let report: JSONValue = [
            "id": .string(UUID(random: Entropy.next(), Entropy.next()).text), "agent_id": .string(asker.agent),
            "task_id": .optional(asker.task), "model": .optional(used?.model),
            "prompt_tokens": .number(used?.usage.promptTokens ?? 0),
            "completion_tokens": .number(used?.usage.completionTokens ?? 0), "reservation": .optional(reservation),
        ]
        let isKept = reports.withLock { reports in
            guard reports.count < Self.maximumReports else { return false }
            reports.append(report)
            return true
        }
        guard isKept else { return printError("what \(asker.agent) has asked is not counted: no node answers") }
        hasWork.signal()
    }

    /// Tells the cluster, however long that takes.
    private func report() {
        while true {
            hasWork.wait()
            guard let report = reports.withLock({ $0.first }) else { continue }
            var cluster = cluster
            cluster.retryTimeout = .seconds(365 * 86_400)
            do { try cluster.blockingRequest(.post, "/api/costs", body: report) } catch {
                printError("what models were asked is not counted: \(describe(error))")
            }
            reports.withLock { _ = $0.removeFirst() }
        }
    }
}
