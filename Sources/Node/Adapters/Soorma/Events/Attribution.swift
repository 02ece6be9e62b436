import CRDT
import Engine
import JSON
import Soorma

/// The tenant and the user to whom an event belongs. All tenants share Soorma's topics, so this decides which streams get it.
///
/// An agent that serves many tenants or users may respond without naming one. Such an event belongs to the publishers of
/// the other events with its correlation id. Any client can reuse that id, so an ambiguous event reaches no user.
struct Attribution {
    /// A correlation id with this many events, in memory or in the archive, counts as ambiguous. Considering only the
    /// newest would let a tenant or user push out the request of another with many events of its own.
    static let maximumRelated = 256

    var topic: SoormaTopic?
    /// The tenant whose token published the event.
    var tenant: Name?
    var user: Name?
    /// The agent that a workflow's step names, by its name in the cluster.
    var addressee: Name?
    var isCorrelated = false

    /// Whether `isVisible` depends on the related events.
    func needsRelated(in scope: TenantScope) -> Bool {
        guard scope.tenant != nil, isCorrelated else { return false }
        return tenant == nil || tenant == scope.tenant && scope.endUser != nil && user == nil
    }

    /// `related` are the events with the same correlation id, the oldest first.
    func isVisible(in scope: TenantScope, related: [Attribution]) -> Bool {
        guard let own = scope.tenant else { return true }
        if let addressee, TenantScope.tenant(of: addressee) != own { return false }
        // All tenants see a request from outside any tenant, and must not claim its response by reusing its id.
        if tenant == nil, topic == .actionResults, let request = related.first(where: { $0.topic == .actionRequests }),
            request.tenant == nil
        {
            return false
        }
        let tenants = Set(tenant.map { [$0] } ?? related.compactMap(\.tenant))
        guard scope.endUser != nil else {
            // An event without a tenant is for all tenants, unless it is a response.
            return tenants == [own] || tenants.isEmpty && !(topic == .actionResults && isCorrelated)
        }
        guard tenants == [own] else { return false }
        if user != nil || topic == .actionRequests { return scope.isUser(user) }
        let claims = related.filter { ($0.tenant ?? own) == own && ($0.user != nil || $0.topic == .actionRequests) }
        return !claims.isEmpty && claims.allSatisfy { scope.isUser($0.user) }
    }
}

extension Attribution {
    /// Nil if the JSON is not a bus event.
    init?(_ json: RawSpan) {
        guard let fields = try? BusFields(json, isStored: true), let address = fields[.topic] else { return nil }
        func extra(_ name: StaticString) -> Name? {
            let value = fields.extras.first { JSONText.matches($0.key, name, json) }?.value
            return value.flatMap { $0.kind == .string ? Name(JSONText.text($0, json)) : nil }
        }
        let publisher = fields[.source].flatMap { TenantScope.tenant(of: Name(JSONText.text($0, json))) }
        self.init(
            topic: SoormaTopic(json.extracting(address.inner)), tenant: publisher ?? extra("platform_tenant_id"),
            user: extra("user_id"), addressee: extra("addressed_to"),
            isCorrelated: fields[.correlationID]?.kind == .string)
    }

    /// The events with a correlation id, which is canonical text, the oldest first; nil if there are too many.
    static func related(to correlation: [UInt8], archived: ArchivePage, _ tx: borrowing Transaction)
        -> [Attribution]?
    {
        let held = tx.events.index.candidates(trace: correlation.span.bytes, most: maximumRelated)
        // A few large events also end a page.
        guard max(held.count, archived.events.count) < maximumRelated, archived.next == nil else { return nil }
        let events = held.map { FoundEvent(at: $0, tx.events) } + archived.events.map { FoundEvent($0) }
        return events.sorted { $0.stamp < $1.stamp }.map { event in
            tx.events.readHistory(event, for: .node) { json -> Attribution? in
                guard let view = EventView(json), json.extracting(view.correlation).isEqual(to: correlation) else {
                    return nil
                }
                return Attribution(json)
            } ?? Attribution()
        }
    }
}
