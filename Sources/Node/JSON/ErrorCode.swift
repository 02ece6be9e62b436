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
    case chatRenamed = "chat_renamed"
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

    /// What an error says about the subject of a request. Code that handles errors branches on this, and the HTTP
    /// status follows from it.
    package enum Category: Equatable, Sendable {
        /// The subject does not exist on this node.
        case absent
        /// This node cannot do the work now, for example because it has not loaded a blob or is still catching up. The
        /// subject may exist and the request may be valid, so do not record a failure or treat the subject as absent.
        case notReady
        /// The request was refused or has failed for another reason.
        case other(status: UInt16)
    }

    /// The HTTP status (RFC 9110, section 15).
    package var status: UInt16 {
        switch category {
        case .absent: 404
        case .notReady: 503
        case .other(let status): status
        }
    }

    package var category: Category {
        switch self {
        case .invalidRequest, .invalidJSON, .unknownField: .other(status: 400)
        case .unauthenticated: .other(status: 401)
        case .forbidden: .other(status: 403)
        case .notFound, .unknownRoute: .absent
        case .methodNotAllowed: .other(status: 405)
        case .requestTimeout: .other(status: 408)
        case .conflict, .claimLost, .journalChanged, .paused, .chatRenamed: .other(status: 409)
        case .gone: .other(status: 410)
        case .preconditionFailed: .other(status: 412)
        case .tooLarge: .other(status: 413)
        case .unsupportedMediaType: .other(status: 415)
        case .rangeNotSatisfiable: .other(status: 416)
        case .expectationFailed: .other(status: 417)
        case .misdirected: .other(status: 421)
        case .tooMuchWork, .unknownBlob: .other(status: 422)
        case .upgradeRequired: .other(status: 426)
        case .rateLimited, .budgetExceeded: .other(status: 429)
        case .headersTooLarge: .other(status: 431)
        case .internalError, .unreadableValue: .other(status: 500)
        case .notImplemented: .other(status: 501)
        case .unavailable, .catchingUp, .clockNotReached, .noMajority, .blobLost, .outcomeUnknown: .notReady
        case .ackTimeout, .noReply: .other(status: 504)
        case .unsupportedVersion: .other(status: 505)
        case .limitReached, .diskFull, .backlogFull: .other(status: 507)
        }
    }
}
