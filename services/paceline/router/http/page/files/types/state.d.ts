// The page's state, from which everything is drawn.

/** One response to a question. A comparison has two. */
interface Run {
  title: string;
  answer: string;
  reasoning: string;
  /** Empty after a reload if the tab's storage had no room for them. */
  rounds: Round[];
  ending?: Ending;
  traceUrl?: string;
  isDone: boolean;
}

interface Turn {
  text: string;
  /** As data URLs. */
  images: string[];
  /** The model as it was when the question was sent. */
  model: Model["paceline"];
  runs: Run[];
  outcome: string;
  hasFailed: boolean;
}

/** The part that survives a reload. The options are as typed, and empty for their defaults. */
interface SavedState {
  turns: Turn[];
  draft: string;
  images: string[];
  apiKey: string;
  model: string;
  drafter: string;
  temperature: string;
  /** Null until the user changes it. */
  maxTokens: string | null;
  compare: boolean;
  view: string;
  /** A problem, which is shown above the message field. */
  notice: string;
}

/** The latest status of a router replica. Replicas share a port, and each reports only its own requests. */
interface Replica {
  pid: number;
  stats: Stats;
  timeMs: number;
  tokensPerSecond: number;
}

interface State extends SavedState {
  /** Aborts the running request. */
  request: AbortController | null;
  numImagesLoading: number;
  /** The last one that arrived. */
  status: Status | null;
  statusError: string;
  replicas: Replica[];
  /** `optional` if the user opened the form, and the present key works. */
  keyForm: "closed" | "optional" | "required";
  keyError: string;
  showsStats: boolean;
  announcement: string;
}
