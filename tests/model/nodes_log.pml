/* The log while the voters change (ADR 40): no leader lacks a committed entry. Four machines, all voters at first.

   Each entry names its term and the voters, and the last entry of a machine's journal says whom it counts. An election
   is one step, and so is copying a leader's log. A deposed leader goes on until it hears of a later term. */

#define N 4
#ifndef LOG
#define LOG 3        /* entries after the first one */
#endif
#ifndef TERMS
#define TERMS 3
#endif
#define HAS(m,v) (((m)>>(v))&1)
#define COUNT(m) (HAS(m,0)+HAS(m,1)+HAS(m,2)+HAS(m,3))
#define MAJORITY(m,of) (2*COUNT((m)&(of))>COUNT(of))
#define SAY2(what,i,v) printf(#what); printf(" %d: %d\n", i, v)

#define AT(i,k) entry[(i)*(LOG+1)+(k)]   /* 16 * term + voters */
#define LAST(i) AT(i,last[i])
#define VOTERS(i) (LAST(i)&15)
byte entry[N*(LOG+1)]; byte last[N]; byte term[N]; bool leads[N];
bool all_applied[N];                     /* a leader has committed its whole log */
byte committed[LOG+1]; byte committed_in[LOG+1];
byte some = 0; hidden byte k;

#ifdef BUG_NO_ENTRY_OF_ITS_OWN
#define BEGIN(i) all_applied[i]=true
#else
#define BEGIN(i) AT(i,last[i]+1)=16*term[i]+VOTERS(i); last[i]++; all_applied[i]=false
#endif
#ifdef BUG_TWO_AT_ONCE
#define QUIET(i) true
#else
#define QUIET(i) all_applied[i]
#endif

#define AS_NEW(i,v) (LAST(i)/16>LAST(v)/16 || (LAST(i)/16==LAST(v)/16 && last[i]>=last[v]))
#define MAY_VOTE(i,v) if :: v!=i && HAS(VOTERS(i),v) && term[v]<=term[i] && AS_NEW(i,v) -> some=some | (1<<v) :: true fi
#define VOTES(i,v) if :: HAS(some,v) -> term[v]=term[i]; leads[v]=false; all_applied[v]=false :: else fi
#define ELECT(i) :: atomic { term[i]<TERMS && last[i]<LOG && HAS(VOTERS(i),i) -> \
    MAY_VOTE(i,0); MAY_VOTE(i,1); MAY_VOTE(i,2); MAY_VOTE(i,3); \
    d_step { term[i]++; leads[i]=false; all_applied[i]=false; VOTES(i,0); VOTES(i,1); VOTES(i,2); VOTES(i,3); \
      if :: MAJORITY(some | (1<<i),VOTERS(i)) -> SAY2(elected in a term,i,term[i]); leads[i]=true; \
            for (k : 1 .. LOG) { assert(committed[k]==0 || committed_in[k]>term[i] || AT(i,k)==committed[k]) }; BEGIN(i) \
         :: else fi; some=0 } }
#define CHANGE(i,v) :: d_step { v!=i && leads[i] && QUIET(i) && last[i]<LOG && COUNT(VOTERS(i) ^ (1<<v))>=2 -> \
    SAY2(vote given or taken by,i,v); AT(i,last[i]+1)=16*term[i]+(VOTERS(i) ^ (1<<v)); last[i]++; all_applied[i]=false }
#define HOLDS(i,v) (term[v]==term[i] && last[v]==last[i] && LAST(v)==LAST(i))
#define COPY(i,v) :: d_step { leads[i] && term[v]<=term[i] && !HOLDS(i,v) -> SAY2(log copied from and to,i,v); \
    term[v]=term[i]; leads[v]=false; all_applied[v]=false; last[v]=last[i]; for (k : 1 .. LOG) { AT(v,k)=AT(i,k) }; skip }
#define HOLDERS(i) (HOLDS(i,0) | HOLDS(i,1)<<1 | HOLDS(i,2)<<2 | HOLDS(i,3)<<3)
#define COMMIT(i) :: d_step { leads[i] && !all_applied[i] && MAJORITY(HOLDERS(i),VOTERS(i)) -> \
    SAY2(commits up to,i,last[i]); all_applied[i]=true; \
    for (k : 1 .. last[i]) { if :: committed[k]==0 -> committed[k]=AT(i,k); committed_in[k]=term[i] \
                                :: else -> assert(committed[k]==AT(i,k)) fi }; skip }
#define TO(i,v) CHANGE(i,v) COPY(i,v)
#define MACHINE(i) ELECT(i) COMMIT(i) TO(i,0) TO(i,1) TO(i,2) TO(i,3)

active proctype cluster() {
  d_step { for (k : 0 .. N-1) { AT(k,0)=16+15; term[k]=1 }; leads[0]=true; all_applied[0]=true }
end: do
  MACHINE(0) MACHINE(1) MACHINE(2) MACHINE(3)
  od
}
