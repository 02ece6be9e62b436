import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The API for rankings, which estimate how often each pattern of a scope succeeds (docs/reference/rankings.md).
///
/// Agents report outcomes as rewards and penalties through `Events`, and the engine counts them (`RankingTable`), so this
/// service has no state.
package struct Rankings: Service, ~Copyable {
    private static let tag = Tag("Rankings", label: "signals", readsAgent: false)
    private static let maximumPatterns = 1_000

    package init() {}

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/rankings", "List the scopes that have a ranking",
            about: "Ordered by name. A ranking outlives the signals of its scope.", tag: tag, needs: [.read(.scope)],
            statuses: [200: "The scopes that have counts, and that the caller may read."]
        ) { (_, page: Page<Name>, tx) in try scopes(page, tx) },
        Route(
            .get, "/api/rankings/{scope}", "Rank the patterns of a scope",
            about: "The highest success rate comes first, and equal ones are ordered by pattern.", tag: tag,
            needs: [.read(.scope, "{scope}")], statuses: [200: "The patterns that have counts."]
        ) { (_, query: Query, tx) in try list(query, tx) },
        Route(
            .post, "/api/rankings/{scope}/choose", "Choose a pattern",
            about: """
                Chooses by Thompson sampling: each pattern wins with the probability that it is the best one. The request \
                changes nothing. Report the outcome as a `reward` or a `penalty`.
                """, tag: tag, needs: [.read(.scope, "{scope}")], traits: .read,
            statuses: [200: "The pattern to try."], audit: .exempt(.readOnly)
        ) { (_, request: ChoiceRequest, tx) in try choose(request, &tx) }.example(#"{"patterns":["regex","parser"]}"#),
        Route(
            .delete, "/api/rankings/{scope}", "Forget the outcomes of a scope",
            about: "Also forgets those that other nodes accept at the same time. The scope's signals remain.", tag: tag,
            needs: [.manage("rankings")], traits: .end, statuses: [204: "The scope has no counts."],
            audit: .always("ranking.deleted")
        ) { (_, target: Target, tx) -> Response<NoContent> in
            .noContent(stamp: tx.posting.forgetRanking(of: target.scope))
        },
    ]

    private static func scopes(_ page: Page<Name>, _ tx: borrowing Transaction) throws(NodeError) -> Response<
        [RankedScope]
    > {
        let names = tx.events.rankedScopes
        let response = try page.response(sorting: names.filter { tx.may(.read, .scope, $0) }, tx.meter) {
            RankedScope(name: $0, updatedMs: tx.events.rankingUpdatedMs(of: $0))
        }
        // Charged afterwards, so that the scopes of one writer cannot use up the budget of a reader's page.
        tx.meter.charge(steps: 4 * names.count)
        return response
    }

    private static func list(_ query: Query, _ tx: borrowing Transaction) throws(NodeError) -> Response<[Standing]> {
        let ranking = tx.events.ranking(of: query.target.scope)
        let response = try query.page.response(ranking: ranking.order, tx.meter) { index in
            let pattern = ranking.counters.keys[index]
            return Name(canonical: pattern.span.bytes).map {
                Standing(pattern: $0, counts: ranking.counts(of: pattern.span.bytes))
            }
        }
        // Charged afterwards, so that the patterns of one writer cannot use up the budget of a reader's page.
        tx.meter.charge(steps: 4 * ranking.counters.count)
        return response
    }

    private static func choose(_ request: ChoiceRequest, _ tx: inout Transaction) throws(NodeError) -> Response<Choice>
    {
        tx.meter.charge(steps: 8 * request.patterns.count)
        var generator = tx.newGenerator()
        let ranking = tx.events.ranking(of: request.target.scope)
        guard let pattern = ranking.choose(among: request.patterns, named: \.canonical, using: &generator) else {
            throw .invalid(field: "patterns", "expected at least one pattern")
        }
        return .ok(Choice(pattern: pattern))
    }

    // MARK: - Shapes

    private struct Target: JSONRecord {
        var scope: Name = ""
        static let fields: [JSONField<Self>] = [
            .required("scope", \.scope, .name, "The scope, with slashes percent-encoded.")
        ]
    }

    private struct Query: JSONRecord {
        var target = Target(), page = Page<Int>()
        static let fields: [JSONField<Self>] = [.inline(\.target), .inline(\.page)]
    }

    private struct ChoiceRequest: JSONRecord {
        var target = Target(), patterns: [Name] = []
        static let fields: [JSONField<Self>] = [
            .inline(\.target),
            .required(
                "patterns", \.patterns, .distinct(.name, count: 1...maximumPatterns),
                "The patterns to choose from. They need no counts yet."),
        ]
    }

    private struct Choice: JSONView {
        let pattern: Name
        static let fields: [JSONField<Self>] = [.computed("pattern", \.pattern, .name)]
    }

    private struct RankedScope: JSONView {
        let name: Name, updatedMs: UInt64

        static let schemaName: String? = "RankedScope"
        static let fields: [JSONField<Self>] = [
            .computed("scope", \.name, .name),
            .computed("updated_at", \.updatedMs, .time, "The time of its last outcome."),
        ]
    }

    private struct Standing: JSONView {
        let pattern: Name, counts: OutcomeCounts

        static let schemaName: String? = "RankedPattern"
        static let fields: [JSONField<Self>] = [
            .computed("pattern", \.pattern, .name),
            .computed(
                "successes", \.counts.successes, .number, "Its rewards. The newest weighs 1, and older ones less."),
            .computed("failures", \.counts.failures, .number, "Its penalties, weighted in the same way."),
            .computed(
                "success_rate", \.counts.successRate, .number(0...1), "(1 + successes) / (2 + successes + failures)."),
            .computed(
                "success_rate_low", \.counts.successRateInterval.lowerBound, .number(0...1),
                "The lower end of a 95 % interval for the success rate."),
            .computed(
                "success_rate_high", \.counts.successRateInterval.upperBound, .number(0...1),
                "The upper end of that interval."),
        ]
    }
}
