import Engine
import JSON
import Kit
import Soorma

/// What Soorma's tracker is asked, and for which tenant and user.
package struct SoormaTrackerRequest: ServiceRequest {
    let request: TrackerRequest
    let tenancy: Tenancy

    package init(_ request: TrackerRequest, _ tenancy: Tenancy) { (self.request, self.tenancy) = (request, tenancy) }

    package var needs: [Need] {
        [tenancy.need(writes: traits.kind == .write, wholeTenant: true)]
    }

    package var traits: RequestTraits {
        switch request {
        case .plan, .timeline, .metrics, .delegationGroup: RequestTraits(.read, isSoorma: true)
        case .actions, .subPlans, .sessionPlans: RequestTraits(.read, isList: true, isSoorma: true)
        case .startPlan, .progress: RequestTraits(.write, isSoorma: true)
        }
    }
}

package enum TrackerRequest: Sendable {
    /// `GET /v1/tracker/plans/{plan}`.
    case plan(String)
    /// `GET /v1/tracker/plans/{plan}/actions`.
    case actions(plan: String)
    /// `GET /v1/tracker/plans/{plan}/timeline`.
    case timeline(plan: String)
    /// `GET /v1/tracker/metrics`; the period as `7d`, `1h`.
    case metrics(agent: String, period: String)
    /// `GET /v1/tracker/plans/{plan}/sub-plans`.
    case subPlans(plan: String)
    /// `GET /v1/tracker/sessions/{session}/plans`.
    case sessionPlans(String)
    /// `GET /v1/tracker/delegation-groups/{group}`.
    case delegationGroup(String)
    /// `POST /v1/plans` of SDK 0.7: a plan begins.
    case startPlan
    /// `POST /v1/plans/{plan}/progress` of SDK 0.7: how far a task is.
    case progress(plan: String)
}
