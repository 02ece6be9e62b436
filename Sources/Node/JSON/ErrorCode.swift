/// The kind of an error. Clients branch on it, so a code keeps its meaning across versions, unlike a message.
package enum ErrorCode: String, CaseIterable, Sendable {
    case invalidRequest = "invalid_request"
    case invalidJSON = "invalid_json"
    case unknownField = "unknown_field"
    case unauthenticated
    case forbidden
    case notFound = "not_found"
    case unknownRoute = "unknown_route"
    case methodNotAllowed = "method_not_allowed"
    case requestTimeout = "request_timeout"
    case conflict
    case claimLost = "claim_lost"
    case journalChanged = "journal_changed"
    case paused
    case gone
    case preconditionFailed = "precondition_failed"
    case tooLarge = "too_large"
    case unsupportedMediaType = "unsupported_media_type"
    case rangeNotSatisfiable = "range_not_satisfiable"
    case expectationFailed = "expectation_failed"
    case misdirected
    case tooMuchWork = "too_much_work"
    case unknownBlob = "unknown_blob"
    case upgradeRequired = "upgrade_required"
    case rateLimited = "rate_limited"
    case budgetExceeded = "budget_exceeded"
    case headersTooLarge = "headers_too_large"
    case internalError = "internal_error"
    case unreadableValue = "unreadable_value"
    case notImplemented = "not_implemented"
    case unavailable
    case catchingUp = "catching_up"
    case clockNotReached = "clock_not_reached"
    case noMajority = "no_majority"
    case blobLost = "blob_lost"
    /// The request may have taken effect. After `unavailable`, the SDKs repeat even a request that is not idempotent.
    case outcomeUnknown = "outcome_unknown"
    case ackTimeout = "ack_timeout"
    case noReply = "no_reply"
    case unsupportedVersion = "unsupported_version"
    case limitReached = "limit_reached"
    case diskFull = "disk_full"
    case backlogFull = "backlog_full"

    /// The HTTP status (RFC 9110, section 15).
    package var status: UInt16 {
        switch self {
        case .invalidRequest, .invalidJSON, .unknownField: 400
        case .unauthenticated: 401
        case .forbidden: 403
        case .notFound, .unknownRoute: 404
        case .methodNotAllowed: 405
        case .requestTimeout: 408
        case .conflict, .claimLost, .journalChanged, .paused: 409
        case .gone: 410
        case .preconditionFailed: 412
        case .tooLarge: 413
        case .unsupportedMediaType: 415
        case .rangeNotSatisfiable: 416
        case .expectationFailed: 417
        case .misdirected: 421
        case .tooMuchWork, .unknownBlob: 422
        case .upgradeRequired: 426
        case .rateLimited, .budgetExceeded: 429
        case .headersTooLarge: 431
        case .internalError, .unreadableValue: 500
        case .notImplemented: 501
        case .unavailable, .catchingUp, .clockNotReached, .noMajority, .blobLost, .outcomeUnknown: 503
        case .ackTimeout, .noReply: 504
        case .unsupportedVersion: 505
        case .limitReached, .diskFull, .backlogFull: 507
        }
    }
}
