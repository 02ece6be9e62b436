extension OldForm {
    /// The first form that fits applies, so a form with more flags comes first.
    static let all = events + swarm + work + data + operations

    /// The flags of the old forms that take no value.
    static let toggles: Set<String> = [
        "-h", "--help", "--json", "--all", "--calls", "--create", "--delete", "--delete-all", "--end-turn", "--join",
        "--leave", "--members", "--prompts", "--register", "--reject", "--remove", "--retire", "--reverse", "--steps",
    ]

    private static let events = [
        OldForm("emit --type proposal --scope SCOPE --pattern PATTERN", "signal propose SCOPE PATTERN"),
        OldForm("emit --type proposal --scope SCOPE", "signal propose SCOPE PATTERN"),
        OldForm("emit --type reward --scope SCOPE --pattern PATTERN", "signal reward SCOPE PATTERN"),
        OldForm("emit --type reward --scope SCOPE", "signal reward SCOPE"),
        OldForm("emit --type penalty --scope SCOPE --pattern PATTERN", "signal penalize SCOPE PATTERN"),
        OldForm("emit --type penalty --scope SCOPE", "signal penalize SCOPE"),
        OldForm("emit --scope SCOPE --pattern PATTERN", "signal propose SCOPE PATTERN"),
        OldForm("emit --scope SCOPE", "signal propose SCOPE PATTERN"),
        OldForm("emit --topic TOPIC --type TYPE", "event publish TOPIC TYPE"),
        OldForm("emit --topic TOPIC", "event publish TOPIC TYPE"),
        OldForm("emit", "event publish TOPIC TYPE"),
        OldForm("event publish TOPIC TYPE --data DATA", "event publish TOPIC TYPE DATA"),
        OldForm("events --id ID", "event show ID"),
        OldForm("watch", "event follow"),
        OldForm("groups GROUP", "group show GROUP"),
    ]

    private static let swarm = [
        OldForm("agents --capability NAME", "agent find --capability NAME --all"),
        OldForm("agents AGENT --register", "agent register AGENT"),
        OldForm("agents AGENT --set CHANGE", "agent register AGENT --set CHANGE"),
        OldForm("agents AGENT --retire", "agent retire AGENT"),
        OldForm("agents AGENT", "agent show AGENT"),
        OldForm("chats CHAT --say TEXT", "chat say CHAT TEXT"),
        OldForm("chats CHAT --members", "chat members CHAT"),
        OldForm("chats CHAT --create", "chat create CHAT"),
        OldForm("chats CHAT --join", "chat join CHAT"),
        OldForm("chats CHAT --leave", "chat leave CHAT"),
        OldForm("chats CHAT --end-turn", "chat end-turn CHAT"),
        OldForm("chats CHAT --limit COUNT", "chat read CHAT --last COUNT"),
        OldForm("chats CHAT", "chat read CHAT"),
    ]

    private static let work = [
        OldForm("tasks --post TEXT", "task post TEXT"),
        OldForm("tasks TASK --steps", "task steps TASK"),
        OldForm("tasks TASK", "task show TASK"),
        OldForm("tasks --skill NAME", "task list --capability NAME"),
        OldForm("task post TEXT --skill NAME", "task post TEXT --capability NAME"),
        OldForm("approvals TASK --answer TEXT", "approval answer TASK TEXT"),
        OldForm("workflow NAME --set FILE --run INPUT", "workflow set NAME FILE", "workflow run NAME INPUT"),
        OldForm("workflow NAME --set FILE", "workflow set NAME FILE"),
        OldForm("workflow NAME --run INPUT", "workflow run NAME INPUT"),
        OldForm("workflow NAME --delete", "workflow delete NAME"),
        OldForm("workflow NAME", "workflow show NAME"),
        OldForm("workflow", "workflow list"),
        OldForm("execution EXECUTION --approve STEP --reject", "execution reject EXECUTION STEP"),
        OldForm("execution EXECUTION --approve STEP", "execution approve EXECUTION STEP"),
        OldForm("execution EXECUTION", "execution show EXECUTION"),
        OldForm("execution --by NAME", "execution list --agent NAME"),
        OldForm("execution", "execution list"),
        OldForm("prompt-agents AGENT --delete", "prompt-agent delete AGENT"),
        OldForm("prompt-agents AGENT --model NAME", "prompt-agent set AGENT --model NAME"),
        OldForm("prompt-agents AGENT --system TEXT", "prompt-agent set AGENT --system TEXT"),
        OldForm("prompt-agents AGENT --temperature NUMBER", "prompt-agent set AGENT --temperature NUMBER"),
        OldForm("prompt-agents AGENT --max-tokens COUNT", "prompt-agent set AGENT --max-tokens COUNT"),
        OldForm("prompt-agents AGENT", "prompt-agent show AGENT"),
        OldForm("costs --by FIELD", "cost summary --by FIELD"),
        OldForm("costs --calls", "cost list"),
    ]

    private static let data = [
        OldForm("messages RECEIVER --send TEXT --from NAME", "message send RECEIVER TEXT --agent NAME"),
        OldForm("messages RECEIVER --send TEXT", "message send RECEIVER TEXT"),
        OldForm("messages NAME", "message list --agent NAME"),
        OldForm("context NAMESPACE KEY --set VALUE", "context set NAMESPACE KEY VALUE"),
        OldForm("context NAMESPACE KEY --delete", "context delete NAMESPACE KEY"),
        OldForm("context NAMESPACE KEY", "context get NAMESPACE KEY"),
        OldForm("context NAMESPACE --delete-all", "context clear NAMESPACE"),
        OldForm("context NAMESPACE", "context list NAMESPACE"),
        OldForm("context", "context list"),
    ]

    private static let operations = [
        OldForm("tenant cap NAME --remove", "tenant remove-cap NAME"),
        OldForm("tenant cap NAME --usd DOLLARS", "tenant set-cap NAME --usd DOLLARS"),
        OldForm("tenant cap NAME --tokens COUNT", "tenant set-cap NAME --tokens COUNT"),
        OldForm("tenant cap NAME", "tenant show-cap NAME"),
        OldForm("bridge URL --only WAY", "bridge URL --direction WAY"),
        OldForm("bench post --seconds SECONDS", "bench post --duration DURATION"),
        OldForm("bench fanout --seconds SECONDS", "bench fanout --duration DURATION"),
        OldForm("bench executions --seconds SECONDS", "bench executions --duration DURATION"),
    ]
}
