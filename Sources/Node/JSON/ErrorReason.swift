/// Why a request has failed, for errors that a user can fix (docs/reference/api.md#errors).
///
/// It is more specific than the `ErrorCode`, and as stable. The advice in an error's message names HTTP requests, so an SDK
/// or a command uses the reason to give advice in its own terms.
package enum ErrorReason: String, CaseIterable, Sendable {
    case agentNotRegistered = "agent_not_registered"
    case agentOffline = "agent_offline"
    case chatNotFound = "chat_not_found"
    case chatExists = "chat_exists"
    /// The agent is not a member, and may join.
    case notAMember = "not_a_member"
    /// The agent is not a member, and may not join by itself.
    case chatClosed = "chat_closed"
    case turnRequired = "turn_required"
    case turnEnded = "turn_ended"
    /// Others have spoken since the sender read the chat.
    case chatChanged = "chat_changed"
    case tokenMissing = "token_missing"
    case grantMissing = "grant_missing"
    case questionUnnamed = "question_unnamed"
    case upgradeUnfinished = "upgrade_unfinished"
    /// The owner of a task or execution has no room for its results. A worker must not wait for that.
    case ownerShareExceeded = "owner_share_exceeded"
    /// The request alone has more bytes than the caller may send in one period, so no retry can succeed.
    case largerThanRateLimit = "larger_than_rate_limit"
    /// The request needs stored events, and their topic is live.
    case topicIsLive = "topic_is_live"
}
